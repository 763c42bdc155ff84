/* mapped FILE: writes two pages to a new file, and syncs only the first. Then maps both, changes the second
 * one, prints "mapped", and waits for a line. After that, the change must still be there.
 * mapped FILE OFFSET: the same with an existing file, which is changed at this offset. */
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

int main(int argc, char **argv) {
    char pages[8192], line[16];
    int is_new = argc == 2, fd = open(argv[1], is_new ? O_RDWR | O_CREAT | O_EXCL : O_RDWR, 0644);
    memset(pages, 'a', sizeof pages);
    if (fd < 0) return 2;
    if (is_new && (pwrite(fd, pages, 4096, 0) != 4096 || fsync(fd))) return 2;
    if (is_new && pwrite(fd, pages, 4096, 4096) != 4096) return 2;
    off_t at = is_new ? 4096 : atoll(argv[2]), length = lseek(fd, 0, SEEK_END);
    char *map = mmap(NULL, length, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (map == MAP_FAILED) return 3;
    memcpy(map + at, "changed", 7);
    puts("mapped");
    fflush(stdout);
    if (!fgets(line, sizeof line, stdin)) return 4;
    if (memcmp(map + at, "changed", 7)) return 5;
    return msync(map, length, MS_SYNC) || close(fd) ? 6 : 0;
}
