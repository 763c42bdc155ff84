# For test-deb.sh: locks a file, and writes numbers to it until /run/unlock exists. It fails with the first call that fails.
#
# It never syncs. A shell cannot do that: it closes a copy of the descriptor after each command, and that saves the file.
use strict;
use warnings;
use Fcntl ':flock';

sub tell_test {
    my ($name, $text) = @_;
    open(my $file, '>', "/run/$name") or die "$name: $!";
    print $file $text;
}

open(my $file, '>', $ARGV[0]) or die "open: $!";
flock($file, LOCK_EX) or die "flock: $!";
tell_test('locked', '');
my $count = 0;
until (-e '/run/unlock') {
    ++$count <= 100_000 or die 'the test does not end';
    syswrite($file, "$count\n") == length "$count\n" or die "write: $!";
    select(undef, undef, undef, 0.01);
}
syswrite($file, "end\n") == 4 or die "write: $!";
close($file) or die "close: $!";
tell_test('written', $count);
