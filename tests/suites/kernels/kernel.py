"""Downloads a kernel of Debian, and makes from it the two files that QEMU boots. It installs nothing."""

import getpass
import lzma
import platform
import re
import shutil
import struct
import subprocess
import tarfile
import tempfile
from dataclasses import dataclass
from pathlib import Path

# What a guest needs for its disk, for the files of the host, and for mounts. Ext4 asks for its checksum by name.
DRIVERS = ["virtio_pci", "virtio_blk", "9pnet_virtio", "9p", "crc32c_generic", "ext4", "fuse"]
NFS_DRIVERS = ["nfsd", "nfsv3", "nfsv4"]
# The parts of a package that contain these, and all on which they depend.
UNPACKED = re.compile(r"boot/|/kernel/(fs|lib|crypto|net/(9p|sunrpc|dns_resolver)|drivers/(virtio|block))/")


@dataclass(frozen=True)
class Kernel:
    image: Path
    initramfs: Path


def output_of(*command: str | Path, cwd: Path | None = None) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, cwd=cwd).stdout


def archive_of(suite: str) -> str:
    """The address from which this machine gets its own release of Debian, or the security updates of that."""
    own = platform.freedesktop_os_release()["VERSION_CODENAME"]
    if suite.endswith("-security"):
        own += "-security"
    listed = output_of("apt-get", "indextargets", "--no-release-info", "--format", "$(RELEASE) $(REPO_URI)")
    for line in listed.splitlines():
        release, _, address = line.partition(" ")
        if release == own:
            return address
    raise SystemExit(f"apt has no source for {own}, so the archive of {suite} is unknown: name a .deb file instead")


def download(suite: str, cache: Path) -> Path:
    """The package with the present kernel of a suite. The lists that apt needs for it stay apart from the machine's."""
    with tempfile.TemporaryDirectory(dir=cache) as name:
        private = Path(name)
        (private / "lists/partial").mkdir(parents=True)
        (private / "status").touch()
        keys = "/usr/share/keyrings/debian-archive-keyring.gpg"
        (private / "suite.list").write_text(f"deb [signed-by={keys}] {archive_of(suite)} {suite} main\n")
        settings = {
            "Dir::Etc::SourceList": private / "none",
            "Dir::Etc::SourceParts": private,
            "Dir::State::Lists": private / "lists",
            "Dir::State::Status": private / "status",
            "Dir::Cache": private,
            "Acquire::Languages": "none",
            "Acquire::Retries": 3,
            "APT::Sandbox::User": getpass.getuser(),
        }
        options = [f"--option={key}={value}" for key, value in settings.items()]
        output_of("apt-get", *options, "--error-on=any", "update")
        record = output_of("apt-cache", *options, "show", "--no-all-versions", "linux-image-amd64")
        named = re.search(r"^Depends:.*?(linux-image-\d[^ ,]*)", record, re.MULTILINE)
        if not named:
            raise SystemExit(f"linux-image-amd64 of {suite} depends on no kernel: name a .deb file instead")
        if not any(cache.glob(f"{named[1]}_*.deb")):
            output_of("apt-get", *options, "download", named[1], cwd=private)
            for package in private.glob("*.deb"):
                # In one step, since another run can use the same cache.
                package.rename(cache / package.name)
        return max(cache.glob(f"{named[1]}_*.deb"))


def unpack(package: Path) -> dict[str, bytes]:
    """The kernel, its configuration and some modules, each by its name without the version or the ending."""
    files = {}
    with (
        subprocess.Popen(["dpkg-deb", "--fsys-tarfile", package], stdout=subprocess.PIPE) as unpacker,
        tarfile.open(fileobj=unpacker.stdout, mode="r|") as members,
    ):
        for member in members:
            content = members.extractfile(member) if member.isfile() and UNPACKED.search(member.name) else None
            name = Path(member.name).name
            if content and ".ko" in name:
                files[name.partition(".ko")[0].replace("-", "_")] = content.read()
            elif content:
                files[name.partition("-")[0]] = content.read()
    if "vmlinuz" not in files:
        raise SystemExit(f"{package} contains no kernel: name a package such as linux-image-6.1.0-30-amd64")
    return files


def is_xz(data: bytes) -> bool:
    return data.startswith(b"\xfd7zXZ")


def quickest_image(files: dict[str, bytes]) -> bytes:
    """The kernel without its compression, if QEMU can boot that. The guest would spend seconds on it at each boot."""
    image = files["vmlinuz"]
    # The offsets are those of the boot protocol of Linux on x86.
    (setup_sectors,), (payload_offset,) = struct.unpack_from("B", image, 0x1F1), struct.unpack_from("<I", image, 0x248)
    payload = image[(setup_sectors + 1) * 512 + payload_offset :]
    if is_xz(payload) and b"\nCONFIG_PVH=y" in files["config"]:
        return lzma.LZMADecompressor().decompress(payload)
    return image


def add_module(name: str, files: dict[str, bytes], modules: dict[str, bytes]) -> None:
    """Adds a module after those that it depends on. One that is not among the files is part of the kernel."""
    if name in modules or name not in files:
        return
    module = lzma.decompress(files[name]) if is_xz(files[name]) else files[name]
    depends = re.search(rb"\0depends=([^\0]*)", module)
    for other in depends[1].decode().replace("-", "_").split(",") if depends else []:
        add_module(other, files, modules)
    modules[name] = module


def make_initramfs(files: dict[str, bytes], init: Path, drivers: list[str]) -> bytes:
    busybox = shutil.which("busybox")
    if not busybox:
        raise SystemExit("busybox is missing: install the package busybox-static")
    modules: dict[str, bytes] = {}
    for driver in drivers:
        add_module(driver, files, modules)
    with tempfile.TemporaryDirectory() as name:
        root = Path(name)
        shutil.copy(init, root / "init")
        shutil.copy(busybox, root / "busybox")
        # For a static program, ldd fails and names no library.
        libraries = subprocess.run(["ldd", busybox], check=False, capture_output=True, text=True).stdout
        for library in re.findall(r"\s/(\S+)", libraries):
            (root / library).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(f"/{library}", root / library)
        for position, (module, content) in enumerate(modules.items()):
            (root / f"{position:02}-{module}.ko").write_bytes(content)
        names = "".join(f"{path.relative_to(root)}\n" for path in sorted(root.rglob("*"))).encode()
        archiver = [busybox, "cpio", "-o", "-H", "newc"]
        return subprocess.run(archiver, input=names, cwd=root, check=True, capture_output=True).stdout


def prepare(choice: str, cache: Path, work: Path, has_nfs: bool) -> Kernel:
    """`choice` is a suite of Debian or a .deb file. Downloads stay in `cache`, and the result is put into `work`."""
    cache.mkdir(parents=True, exist_ok=True)
    files = unpack(Path(choice) if choice.endswith(".deb") else download(choice, cache))
    kernel = Kernel(work / "kernel", work / "initramfs")
    kernel.image.write_bytes(quickest_image(files))
    kernel.initramfs.write_bytes(make_initramfs(files, Path(__file__).with_name("init.sh"), DRIVERS + NFS_DRIVERS * has_nfs))
    return kernel
