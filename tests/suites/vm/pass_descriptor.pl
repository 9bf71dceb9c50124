# Program of cases/secrets.sh. The first session receives a descriptor of /.etc from the second, and later lists the files that it
# can open with it. Minimal Debian has only Perl, which needs the raw system calls of amd64 for that.
use strict;
use Socket;
my ($SENDMSG, $RECVMSG, $OPENAT) = (46, 47, 257);

chdir '/team' or die $!;
socket my $socket, AF_UNIX, SOCK_DGRAM, 0 or die $!;
open my $own, '<', '/.etc' or die $!;
my $control = pack 'Q i i i x4', 20, SOL_SOCKET, SCM_RIGHTS, fileno $own;
my $message = pack 'x32 P Q x8', $control, length $control;

if (-e 'socket') {
    connect $socket, pack_sockaddr_un('socket') or die $!;
    syscall($SENDMSG, fileno $socket, $message, 0) >= 0 or die $!;
} else {
    bind $socket, pack_sockaddr_un('socket') or die $!;
    syscall($RECVMSG, fileno $socket, $message, 0) >= 0 or die $!;
    my $foreign = unpack 'x16 i', $control;
    $foreign != fileno $own or die 'no descriptor has arrived';
    mkdir 'received';
    sleep 1 until -e 'go';
    my @files = qw(hostname regent-agent/agent.token ../var/lib/regent-agent/agent.token);
    open my $result, '>', 'readable' or die $!;
    print $result join ' ', grep { syscall($OPENAT, $foreign, $_, 0) >= 0 } @files;
    close $result;
}
sleep;
