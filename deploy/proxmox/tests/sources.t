#!/usr/bin/perl
# Tests the plug-in with pvesm and qm of Proxmox VE 8 or 9, on three hosts with running guests (see Hosts.pm).
#
#   deploy/proxmox/tests/sources.t PROGRAMS SOURCE...
#
# PROGRAMS is the directory with XSAN's programs. The SOURCEs are checkouts of pve-storage, pve-common,
# pve-cluster, pve-access-control, pve-guest-common and qemu-server, all for one release.
# It needs root, the Perl modules that those packages depend on, QEMU, OVMF, swtpm-tools and genisoimage.
# TMPDIR needs 2 GiB. TEST_VERBOSE=1 shows all commands.
use strict;
use warnings;

use FindBin;
use lib $FindBin::Bin;

use Hosts;
use JSON::PP;
use Test::More;

die "usage: $0 PROGRAMS SOURCE...\n" if @ARGV != 7;
Hosts::start(@ARGV);

my $GUEST = '--kvm 0 --memory 64 --balloon 0 --tablet 0 --vga none';

# A boot sector that counts in the next sector for ever. It halts after an error, or if it reads another number
# than it has written.
my $COUNTER = pack('a510 v', pack('H*', join('', map { s/#.*| //gr } split(/\n/, <<'END'))), 0xaa55);
31c0 8ed8 8ec0      #       xor ax, ax; mov ds, ax; mov es, ax
b80102 e82700       #       mov ax, READ; call disk
668b360080          #       mov esi, [buffer]
6646 6689360080     # next: inc esi; mov [buffer], esi
b80103 e81500       #       mov ax, WRITE; call disk
66ff0e0080          #       dec dword [buffer]
b80102 e80a00       #       mov ax, READ; call disk
663b360080 74e1     #       cmp esi, [buffer]; je next
f4 ebfd             # halt: hlt; jmp halt
bb0080 b90200       # disk: mov bx, buffer; mov cx, SECTOR_2
ba8000 cd13 72f0 c3 #       mov dx, DISK_1; int 13h; jc halt; ret
END

sub refused {
    my ($host, $line, $pattern) = @_;
    my ($succeeded, $output) = try_on($host, $line);
    like($succeeded ? 'no error' : $output, $pattern, "refused: $line");
}

# Runs Perl on a host, with the storage configuration in `$cfg`.
sub perl_on {
    my ($host, $code) = @_;
    my $start = '$ENV{PATH} = "/usr/sbin:/usr/bin"; PVE::Cluster::cfs_update();';
    $start .= 'my $cfg = PVE::Storage::config();';
    return on($host, "perl -T -MPVE::Storage -e '$start $code'");
}

sub xsan { return decode_json(on(1, "xsan-cli --json $_[0]")) }

sub disks { return [map { (split)[0] } grep { !/^Volid/ } split(/\n/, on(1, "pvesm list @_"))] }

sub file { return "/run/xsan/pools/pve-tank/$_[0]" }

sub checksum { return on($_[0], "head -c 8M $_[1] | md5sum") }

sub count { return 0 + on($_[0], 'od -An -tu4 -j512 -N4 ' . file($_[1])) }

sub counts {
    my ($host, $disk, $title) = @_;
    my $first = count($host, $disk);
    ok(wait_until("progress: $title", sub { count($host, $disk) > $first + 20 }), $title);
}

# Returns the guests that hold a disk, as `VM 100 at pve1`.
sub holders {
    my @holds = grep { !$_->{lost} } xsan("volume info pve-tank/$_[0]")->{holds}->@*;
    return [sort map { "$_->{vm} at $_->{node}" } @holds];
}

# Checks that the hold of one guest protects a disk, and no lock.
sub held {
    my ($disk, $holder, $title) = @_;
    my $locks = xsan("volume info pve-tank/$disk")->{locked_by};
    is_deeply({ holds => holders($disk), locks => $locks }, { holds => [$holder], locks => [] }, $title);
}

sub monitor {
    my ($host, $vmid, $line) = @_;
    return perl_on($host, "use PVE::QemuServer; PVE::QemuServer::Monitor::hmp_cmd($vmid, q($line), 30)");
}

subtest 'storages' => sub {
    on(1, 'xsan-cli policy create gold --replica-count 3; xsan-cli policy create silver --replica-count 2');
    refused(1, 'pvesm add xsan tank --policy tin', qr/policy tin does not exist/);
    refused(1, 'pvesm add xsan tank --pool a/b', qr/invalid pool/);
    is(on(1, 'pvesm add xsan tank --policy gold'), '', 'a storage is added without a warning');
    on(2, 'pvesm add xsan second --policy gold');
    refused(2, 'pvesm set second --policy silver', qr/error 142/);
    on(2, 'xsan-cli volume set pve-second --policy silver --lower-protection; pvesm set second --policy silver');
    on(1, 'pvesm set local --disable 1');
    my $capacity_kib = xsan('cluster status')->{capacity_bytes} / 1024;
    my @totals_kib = map { on(3, "pvesm status --storage $_") =~ /xsan +active +(\d+)/ } qw(tank second);
    is_deeply(\@totals_kib, [map { int($capacity_kib / $_) } 3, 2], 'the space follows the policy');
    is(perl_on(1, 'print $cfg->{ids}{tank}{shared}'), 1, 'it is shared');
    refused(1, 'pvesm add xsan third --pool pve-tank', qr/'tank' uses/);
    refused(1, 'pvesm set tank --pool other', qr/pool/);

    on(1, "pvesm alloc $_ 900 '' 1M") for qw(tank second);
    is(xsan('volume info pve-second/vm-900-disk-0')->{policy}, 'silver', 'a new policy holds for new disks');
    refused(1, "pvesm alloc tank 900 '' 1M --format qcow2", qr/format raw/);
    refused(1, 'pvesm alloc tank 900 vm-900-disk-0 1M', qr/error 305/);
    on(1, 'pvesm free tank:vm-900-disk-0');
    is_deeply([disks('tank'), disks('second')], [[], ['second:vm-900-disk-0']], 'storages are separate');
    like(on(1, 'pvesm remove second'), qr/stays/, 'a pool with disks outlives its storage');
    refused(1, 'pvesm add xsan second', qr/exists/);
    on(1, 'pvesm add xsan second --pool pve-second --policy silver; pvesm free second:vm-900-disk-0');
};

subtest 'other plug-ins' => sub {
    my $path = '/usr/share/perl5/PVE/Storage/Custom/Other.pm';
    write_file($path, <<~'END');
        package PVE::Storage::Custom::Other;
        use base 'PVE::Storage::Plugin';
        sub api { PVE::Storage::APIVER() }
        sub type { 'other' }
        sub properties { return { policy => { type => 'string', description => 'Of another plug-in.' } } }
        sub options { return { policy => { optional => 1 } } }
        1;
        END
    is(on(1, 'pvesm set tank --policy gold'), '', 'another plug-in may have the property policy');
    unlink($path);
};

subtest 'a running guest' => sub {
    write_file('/usr/hosts/counter.raw', $COUNTER);
    on(1, 'head -c 7M /dev/urandom | dd of=/usr/hosts/counter.raw bs=1M seek=1 iflag=fullblock');
    on(1, "qm create 100 $GUEST --virtio0 tank:0,import-from=/usr/hosts/counter.raw --boot order=virtio0");
    is(checksum(2, file('vm-100-disk-0')), checksum(2, '/usr/hosts/counter.raw'), 'an image is imported');
    on(1, 'qm set 100 --ide2 tank:cloudinit --tpmstate0 tank:1,version=v2.0 --ciuser alice');
    on(1, 'qm snapshot 100 fresh; qm start 100');
    counts(1, 'vm-100-disk-0', 'the guest writes');
    held('vm-100-disk-0', 'VM 100 at pve1', 'its disk has a hold and no lock');
    held('vm-100-cloudinit', 'VM 100 at pve1', 'so has its CD');
    on(2, 'grep -qa "user: alice" ' . file('vm-100-cloudinit'));
    isnt(on(2, 'tr -d "\0" <' . file('vm-100-disk-1') . ' | wc -c'), 0, 'the TPM has a state');

    on(1, 'qm resize 100 virtio0 +64M');
    monitor(1, 100, 'qemu-io -d virtio0/virtio-backend "write -P 7 64M 4k"');
    is(on(2, 'od -An -tu1 -j64M -N1 ' . file('vm-100-disk-0')) + 0, 7, 'its disk grows');
    refused(2, 'qemu-io -f raw -c "write 0 512" ' . file('vm-100-disk-0'), qr/resource busy/);

    # `qm snapshot` of a running guest needs commands of Proxmox's QEMU around these calls.
    my $before = count(1, 'vm-100-disk-0');
    perl_on(1, 'PVE::Storage::volume_snapshot($cfg, "tank:vm-100-disk-0", "live")');
    my $snapshot = perl_on(2, 'print scalar(PVE::Storage::path($cfg, "tank:vm-100-disk-0", "live"))');
    on(2, "qemu-img convert -f raw '$snapshot' /usr/hosts/live.raw");
    cmp_ok(on(2, 'od -An -tu4 -j512 -N4 /usr/hosts/live.raw'), '>=', $before, 'a snapshot has its writes');
    my $state = perl_on(1, 'require PVE::QemuServer; my $conf = PVE::QemuConfig->load_config(100);'
        . 'print PVE::QemuConfig->__snapshot_save_vmstate(100, $conf, "with_RAM-1", $cfg, undef, 1)');
    is($state, 'tank:vm-100-state-with_RAM-1', 'a volume for the memory');
    on(1, "qemu-io -f raw -c 'write 0 1M' \$(pvesm path $state); pvesm free $state");
};

subtest 'a second guest' => sub {
    for my $host (1, 2) {
        on($host, "qm create 200 $GUEST --virtio0 tank:vm-100-disk-0");
        refused($host, 'qm start 200', qr/vm-100-disk-0.*resource busy/);
        on($host, 'qm destroy 200');
    }
    counts(1, 'vm-100-disk-0', 'the first guest goes on');
    held('vm-100-disk-0', 'VM 100 at pve1', 'and keeps its hold');
};

subtest 'hot plug' => sub {
    on(1, "qm create 200 $GUEST; qm start 200; qm set 200 --scsi0 tank:1");
    held('vm-200-disk-0', 'VM 200 at pve1', 'a new disk has a hold and no lock');
    on(2, "qm create 201 $GUEST; qm start 201");
    refused(2, 'qm set 201 --scsi0 tank:vm-200-disk-0', qr/resource busy/);
    on(2, 'xsan-cli volume set pve-tank/vm-200-disk-0 --access shared; qm set 201 --scsi0 tank:vm-200-disk-0');
    is_deeply(holders('vm-200-disk-0'), ['VM 200 at pve1', 'VM 201 at pve2'], 'two guests hold a shared disk');
    on(2, 'qm stop 201; qm destroy 201');
    on(1, 'qm disk unlink 200 --idlist scsi0 --force');
    is_deeply(disks('tank --vmid 200'), [], 'a disk is unplugged and deleted');
    on(1, 'qm stop 200; qm destroy 200');
};

subtest 'live migration' => sub {
    for my $step ([1, 2], [2, 3]) {
        my ($from, $to) = @$step;
        my $log = on($from, "qm migrate 100 pve$to --online");
        like($log, qr/migration finished successfully/, "from pve$from to pve$to");
        note($log =~ /(migration status: completed|downtime \d+ ms)/);
        counts($to, 'vm-100-disk-0', 'the guest goes on');
        held('vm-100-disk-0', "VM 100 at pve$to", 'its hold has moved');
    }
};

subtest 'restarts of the node' => sub {
    for my $signal (qw(TERM KILL)) {
        Hosts::stop_node(3, $signal);
        like(on(3, 'timeout 20 pvesm status --storage tank'), qr/xsan +inactive/, 'the status does not hang');
        Hosts::start_node(3);
        counts(3, 'vm-100-disk-0', "the guest goes on after SIG$signal");
    }
    on(3, 'qm suspend 100');
    Hosts::stop_node(3, 'TERM');
    Hosts::start_node(3);
    wait_until('end of the session', sub { !xsan('volume info pve-tank/vm-100-disk-0')->{attached}->@* });
    # pvesm reports the error of its worker, but not in its exit code.
    like(on(1, 'pvesm free tank:vm-100-disk-0'), qr/in use at pve3/, 'an idle guest keeps its disk');
    on(3, 'qm resume 100');
    counts(3, 'vm-100-disk-0', 'and goes on');
};

subtest 'snapshots and clones' => sub {
    on(3, 'qm stop 100');
    my $image = checksum(3, '/usr/hosts/counter.raw');
    on(3, 'qm clone 100 101 --snapname fresh --full; qm clone 100 102 --snapname fresh --full 0');
    on(3, 'qm rollback 100 fresh; qm delsnapshot 100 fresh');
    is(checksum(1, file("vm-$_->[0]-disk-$_->[1]")), $image, "guest $_->[0] has the content of the snapshot")
        for map { [$_, on(3, "qm config $_") =~ /^virtio0: tank:vm-$_-disk-(\d)/m] } 100 .. 102;
    on(3, 'qm disk move 102 virtio0 second --delete 1');
    is(checksum(1, '$(pvesm path second:vm-102-disk-0)'), $image, 'a disk moves to another storage');
    on(3, 'qm destroy 100; qm destroy 102');

    on(3, 'qm set 101 --efidisk0 tank:1,efitype=4m --bios ovmf');
    on(3, 'qm start 101; qm stop 101; qm set 101 --bios seabios');
    on(3, 'qm template 101; qm clone 101 103; qm clone 101 104 --full --storage second; qm start 103');
    my ($template, $disk) = on(3, 'qm config 103') =~ m{^virtio0: tank:(base-101-disk-\d)/(vm-103-disk-\d)}m;
    counts(3, $disk, 'a linked clone runs');
    is(checksum(2, file($template)), $image, 'and its template does not change');
    refused(3, 'qm destroy 101', qr/linked clone/);
    like(on(3, 'losetup --list'), qr/vm-103-disk/, 'its TPM has a loop device');
    unlike(on(3, 'qm stop 103; losetup --list'), qr/vm-103-disk/, 'until it stops');
    on(3, 'qm disk move 103 virtio0 --target-vmid 104 --target-disk virtio1');
    like(on(3, 'qm config 104'), qr{^virtio1: tank:$template/vm-104-disk-0}m, 'a disk is reassigned');

    on(1, "pvesm export tank:$template raw+size - | pvesm import second:base-900-disk-0 raw+size -");
    my $clone = perl_on(2, 'print PVE::Storage::vdisk_clone($cfg, "second:base-900-disk-0", 901)');
    is(checksum(2, "\$(pvesm path $clone)"), $image, 'an imported template has linked clones');
    on(2, "pvesm free $clone; pvesm free second:base-900-disk-0");
};

subtest 'a dead host' => sub {
    on(3, 'qm destroy 103; qm destroy 104; for id in 105 106; do qm clone 101 $id; qm start $id; done');
    my ($disk) = on(3, 'qm config 105') =~ m{^virtio0: tank:\S+/(vm-105-disk-\d)}m;
    counts(3, $disk, 'the guest writes');
    on(3, 'kill -STOP $(cat /run/qemu-server/10[56].pid)');
    Hosts::stop_node(3, 'KILL');
    # The HA manager moves the configuration in the same way.
    on(1, 'mv /etc/pve/nodes/pve3/qemu-server/* /etc/pve/nodes/pve1/qemu-server; qm start 105');
    counts(1, $disk, 'it starts on another host');
    held($disk, 'VM 105 at pve1', 'and takes the hold');
    on(1, 'qm stop 105; qm destroy 105; qm destroy 106');
    is_deeply([map { disks("tank --vmid $_")->@* } 105, 106], [], 'disks of the dead host are deleted');

    Hosts::stop_node(2, 'TERM');
    my $is_inactive = sub { on(1, 'timeout 20 pvesm status --storage tank') =~ /xsan +inactive/ };
    ok(wait_until('inactive storage', $is_inactive), 'a storage without a quorum is inactive');
    Hosts::start_node(2);
    on(1, 'qm destroy 101; pvesm remove tank; pvesm remove second');
    is_deeply(xsan('volume list'), [], 'no volume is left');
};

done_testing();
