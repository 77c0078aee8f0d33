# Three hosts of Proxmox VE with a secure XSAN cluster, in namespaces of one machine. `sources.t` uses them.
#
# pvesm and qm run from the given sources, in taint mode like pvedaemon. Each host has its own name, /run and
# /var/lib/xsan. All share /etc/pve, a network and a layer over /etc and /usr, which end with the test.
# `stand-ins` replaces the parts of Proxmox that are no Perl.
package Hosts;

use strict;
use warnings;

use Cwd qw(abs_path);
use Exporter qw(import);
use File::Basename qw(dirname);
use File::Temp qw(tempdir);
use POSIX ();
use Time::HiRes qw(sleep time);

our @EXPORT = qw(on try_on wait_until write_file read_file);

my $HERE = dirname(abs_path(__FILE__));
my $DEADLINE_S = 90;
my %node_pid;

sub write_file {
    my ($path, $content) = @_;
    open(my $file, '>', $path) or die "$path: $!\n";
    print {$file} $content;
    close($file) or die "$path: $!\n";
}

sub read_file {
    open(my $file, '<', $_[0]) or die "$_[0]: $!\n";
    return do { local $/; <$file> };
}

sub wait_until {
    my ($what, $condition) = @_;
    my $deadline = time + $DEADLINE_S;
    until ($condition->()) {
        die "no $what after $DEADLINE_S s\n" if time > $deadline;
        sleep(0.1);
    }
    return 1;
}

sub shell { system('sh', '-ec', $_[0]) == 0 or die "failed: $_[0]\n" }

# Runs a line of the shell on a host. Returns whether it succeeded, and its output with its errors.
sub try_on {
    my ($host, $line) = @_;
    # A guest would keep a pipe open.
    $line = "exec </dev/null >/usr/hosts/output 2>&1; set -eo pipefail; $line";
    my $succeeded = system('on-host', $host, $line) == 0;
    my $output = read_file('/usr/hosts/output') =~ s/\s+\z//r;
    unlink('/usr/hosts/output');
    return ($succeeded, $output);
}

sub on {
    my ($succeeded, $output) = try_on(@_);
    die "failed on pve$_[0]: $_[1]\n$output\n" if !$succeeded;
    print map { "# $_\n" } "pve$_[0]: $_[1]", split(/\n/, $output) if $ENV{TEST_VERBOSE};
    return $output;
}

sub spawn {
    my ($host, $line) = @_;
    my $pid = fork() // die "fork: $!\n";
    return $pid if $pid;
    exec('on-host', $host, "exec $line </dev/null >>/usr/hosts/pve$host/log 2>&1") or POSIX::_exit(1);
}

sub start_node {
    my ($host, $options) = @_;
    my $starts = sub { scalar(() = read_file("/usr/hosts/pve$host/log") =~ /node pve$host serves/g) };
    my $earlier = $starts->();
    $node_pid{$host} = spawn($host, 'xsan-node ' . ($options // ''));
    wait_until("node on pve$host", sub { $starts->() > $earlier });
}

sub stop_node {
    my ($host, $signal) = @_;
    kill($signal, $node_pid{$host});
    waitpid($node_pid{$host}, 0);
}

# Runs the test again in namespaces of its own, and exits with its result. All its processes end with it.
sub isolate {
    return if $ENV{XSAN_TEST_DIRECTORY};
    local $ENV{XSAN_TEST_DIRECTORY} = tempdir(DIR => $ENV{TMPDIR} // '/var/tmp', CLEANUP => 1);
    my @namespaces = qw(--mount --net --uts --pid --fork --kill-child --mount-proc);
    my $pid = fork() // die "fork: $!\n";
    $pid or exec('unshare', @namespaces, $^X, $0, @ARGV) or POSIX::_exit(1);
    local @SIG{qw(INT TERM)} = (sub { kill('KILL', $pid) }) x 2;
    waitpid($pid, 0);
    my $status = $?;
    # Loop devices have no namespace. Their paths have lost the directory of the mount.
    for my $entry (glob('/sys/block/loop*/loop/backing_file')) {
        next if read_file($entry) !~ m{\A/pve-tank/};
        system('losetup', '--detach', '/dev/' . (split('/', $entry))[3]);
    }
    exit($status == 0 ? 0 : 1);
}

sub install {
    my ($programs, @sources) = @_;
    shell(<<~"END");
        cd $ENV{XSAN_TEST_DIRECTORY}
        for directory in etc usr; do
            mkdir \$directory \$directory.work
            layers=lowerdir=/\$directory,upperdir=\$directory,workdir=\$directory.work
            mount -t overlay -o \$layers overlay /\$directory
        done
        mkdir hosts /usr/hosts
        mount --bind hosts /usr/hosts
        ip link set lo up
        cd /usr/share/perl5
        for source in @sources; do
            cp -r \$source/src/PVE .
            for tool in pvesm qm; do
                script=\$source/src/bin/\$tool
                [ ! -f \$script ] || sed '1s/perl.*/perl -T/' \$script >/usr/sbin/\$tool
            done
            [ ! -d \$source/src/usr ] || cp -r \$source/src/usr /usr/share/qemu-server
        done
        chmod +x /usr/sbin/pvesm /usr/sbin/qm
        install -D -m 644 $HERE/../XsanPlugin.pm PVE/Storage/Custom/XsanPlugin.pm
        ln -sf $programs/xsan-cli $programs/xsan-node $programs/xsan-pool /usr/local/bin
        sh -e $HERE/stand-ins
        END
}

sub start_host {
    my ($host) = @_;
    my $address = "10.0.0.$host";
    shell(<<~"END");
        ip address add $address/32 dev lo
        echo $address pve$host >>/etc/hosts
        mkdir -p /usr/hosts/pve$host/lib/xsan /usr/hosts/pve$host/logs/pve/tasks
        mkdir -p /etc/pve/nodes/pve$host/qemu-server
        touch /usr/hosts/pve$host/log
        unshare --mount --uts sh -ec '
            hostname pve$host
            mount -t tmpfs run /run
            mount -t tmpfs tmp /var/tmp
            mkdir /run/lock /run/qemu-server
            mount --bind /usr/hosts/pve$host/lib /var/lib
            mount --bind /usr/hosts/pve$host/logs /var/log
            echo \$\$ >/usr/hosts/pve$host/pid
            exec sleep infinity' &
        END
    wait_until("host pve$host", sub { -s "/usr/hosts/pve$host/pid" });
    my $first_start = '--init-cluster';
    if ($host > 1) {
        on(1, "xsan-cli token create --out /usr/hosts/pve$host/token");
        $first_start = "--join-cluster --join-address 10.0.0.1:8080 --token-file /usr/hosts/pve$host/token";
    }
    start_node($host, "$first_start --cluster-id test --node-id pve$host --bind-ip $address");
    spawn($host, 'xsan-pool');
    wait_until("pools on pve$host", sub { (try_on($host, 'mountpoint /run/xsan/pools'))[0] });
}

# `$programs`: the directory of XSAN's programs. `@sources`: the directories of Proxmox's repositories.
sub start {
    my ($programs, @sources) = map { abs_path($_) // die "$_: $!\n" } @_;
    m{\A/var/tmp/} and die "$_ is below /var/tmp, which the hosts replace; move it\n" for $programs, @sources;
    isolate();
    delete @ENV{ grep { !/\A(XSAN_TEST_DIRECTORY|TEST_VERBOSE)\z/ } keys %ENV };
    $ENV{PATH} = '/usr/local/bin:/usr/sbin:/usr/bin';
    install($programs, @sources);
    shell('mkdir -p /etc/xsan');
    write_file('/etc/xsan/node.conf', '{ "dataplane": { "cores": "0", "file_size": "512MiB" } }');
    start_host($_) for 1 .. 3;
}

1;
