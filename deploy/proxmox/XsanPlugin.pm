# The storage type `xsan` of Proxmox VE. See docs/operations/proxmox.md.
#
# A storage is one pool of XSAN, and the disk `vm-100-disk-0` is its volume `POOL/vm-100-disk-0`.
# Commands go to xsan-cli. Guests use the files that xsan-pool serves, because NBD falls short:
# QEMU cannot grow an NBD disk or lock it, and `-drive` of Proxmox VE 8 passes no reconnect delay.
#
# Invariants
# - Every disk that a command names is in the pool of its storage.
# - The mount blocks while the node is down. So it is touched only after xsan-cli has answered,
#   and never for the status or a list.
# - pvedaemon runs in taint mode. Each value from outside passes a pattern before a program gets it.
package PVE::Storage::Custom::XsanPlugin;

use strict;
use warnings;

use Fcntl qw(F_SETLK F_WRLCK O_RDONLY O_RDWR O_WRONLY SEEK_SET);
use IO::Handle;
use JSON qw(decode_json);
use List::Util qw(all first max min uniq);
use PVE::Tools qw(run_command);
use Time::HiRes qw(CLOCK_MONOTONIC clock_gettime sleep);

use base qw(PVE::Storage::Plugin);

use constant {
    API_VERSION_MAX => 15,
    # Proxmox allows no dot in the name of a snapshot, so a user cannot choose this one.
    TEMPLATE_SNAPSHOT => 'pve.template',
    # pvestatd asks all storages in turn, every 10 s. A node waits 3 s for a silent one before it answers.
    STATUS_TIMEOUT_S => 5,
    # Covers the close of a file, and the second for which the kernel keeps its name and size.
    SETTLE_S => 3,
    COPY_BYTES => 4 << 20,
    VOLUME_NOT_FOUND => 304,
    POOL_IN_USE => 324,
};

my $NAME = qr/[A-Za-z0-9][A-Za-z0-9._-]*/;

push @PVE::Storage::Plugin::SHARED_STORAGE, 'xsan';

# Returns a value without its taint.
sub checked {
    my ($what, $value, $pattern) = @_;
    return $1 if ($value // '') =~ /\A($pattern)\z/;
    die "XSAN: invalid $what '" . ($value // '') . "'\n";
}

# Whether a condition becomes true within SETTLE_S.
sub settles {
    my ($condition) = @_;
    my $deadline = clock_gettime(CLOCK_MONOTONIC) + SETTLE_S;
    while (1) {
        # A slow look may itself have brought the condition about, so another one follows it.
        my $is_last = clock_gettime(CLOCK_MONOTONIC) > $deadline;
        return 1 if $condition->();
        return 0 if $is_last;
        sleep(0.05);
    }
}

# Runs a program. Returns its exit code, its output and its errors.
sub capture {
    my ($command, @options) = @_;
    my ($output, $errors) = ('', '');
    my @readers = (outfunc => sub { $output .= "$_[0]\n" }, errfunc => sub { $errors .= "$_[0]\n" });
    my $exit_code = run_command($command, noerr => 1, @readers, @options);
    return ($exit_code, $output, $errors =~ s/\s+\z//r);
}

### The node of this host

sub run_directory { return checked('XSAN_RUN_DIR', $ENV{XSAN_RUN_DIR} // '/run/xsan', qr{/\S+}) }

# The files belong to this node, so the commands must too, whichever cluster the caller's shell names.
sub cli_command {
    # Proxmox removes /usr/local/bin from the PATH.
    my $program = first { -x } map { "$_/xsan-cli" } split(/:/, $ENV{PATH}), '/usr/local/bin';
    die "XSAN: xsan-cli is not installed on this host\n" if !$program;
    my @program = (qw(env -u XSAN_ADDRESS -u XSAN_CREDENTIALS), checked('path of xsan-cli', $program, qr{/.+}));
    return (@program, '--address', run_directory() . '/control.sock');
}

# Runs xsan-cli and returns its answer. After the error with the number `$expected`, returns undef.
sub cli_unless {
    my ($expected, @arguments) = @_;
    my ($exit_code, $output, $errors) = capture([cli_command(), '--json', @arguments]);
    return decode_json($output) if $exit_code == 0;
    my $error = $errors =~ /^(\{.*)/ms && eval { decode_json($1)->{error} };
    die "XSAN: xsan-cli @arguments ended with $exit_code: $errors\n" if !$error;
    return undef if $expected && ($error->{number} // 0) == $expected;
    my $number = $error->{number} ? " error $error->{number}" : '';
    die "XSAN$number: " . join('; ', grep { $_ } $error->@{qw(message remedy)}) . "\n";
}

sub cli { return cli_unless(undef, @_) }

# Makes a gRPC call whose request has the given strings as its first fields.
#
# `xsan-cli libvirt create-pool` needs libvirtd, which Proxmox does not have.
sub call_node {
    my ($method, @strings) = @_;
    my $message = '';
    for my $index (0 .. $#strings) {
        # A length takes one byte: `pool_of` limits it.
        $message .= pack('C C/a', ($index + 1) << 3 | 2, $strings[$index]);
    }
    my @command = qw(curl -q --silent --show-error --http2-prior-knowledge --max-time 15 --noproxy *);
    push @command, '--unix-socket', run_directory() . '/control.sock';
    push @command, '--header', 'content-type: application/grpc', '--header', 'te: trailers';
    push @command, qw(--data-binary @- --dump-header - --output /dev/null);
    push @command, "http://localhost/xsan.v1.Cluster/$method";
    my (undef, $headers, $errors) = capture(\@command, input => pack('C N/a', 0, $message));
    return if $headers =~ /^grpc-status: 0\s*$/m;
    my $reason = $headers =~ /^grpc-message: (.*)/m ? $1 =~ s/%([0-9A-F]{2})/chr(hex($1))/ger : $errors;
    die "XSAN: $method failed at the node of this host: $reason\n";
}

### Names

sub pool_of {
    my ($storeid, $scfg) = @_;
    return checked('pool', $scfg->{pool} // "pve-$storeid", qr/(?=.{1,48}\z)$NAME/);
}

# Dies if the policy does not exist. `volume create` would use the default one instead.
sub policy_of {
    my $policy = checked('policy', $_[0]->{policy} // 'default', $NAME);
    cli('policy', 'info', $policy);
    return $policy;
}

# A linked clone has its template in front: `base-100-disk-0/vm-101-disk-0`.
sub parse_volname {
    my ($class, $volname) = @_;
    $volname =~ m{\A(?:(base-([0-9]+)-$NAME)/)?((?:vm|(base))-([0-9]+)-$NAME)\z}
        or die "XSAN: invalid disk name '$volname'; write vm-VMID- and letters, digits, '.', '_' or '-'\n";
    return ('images', $3, $5, $1, $2, $4 ? 1 : undef, 'raw');
}

# Returns XSAN's name of a disk, or of its snapshot.
sub volume_of {
    my ($storeid, $scfg, $volname, $snapname) = @_;
    my $volume = pool_of($storeid, $scfg) . '/' . (__PACKAGE__->parse_volname($volname))[1];
    return $volume if !$snapname;
    return "$volume\@" . checked('snapshot name', $snapname, $NAME);
}

sub file_of { return run_directory() . "/pools/$_[0]" }

# The socket for snapshots, which are no files of the pool.
sub nbd_socket_of {
    my $directory = $_[0]->{'xsan-data-dir'} // '/var/lib/xsan';
    return checked('xsan-data-dir', $directory, qr{/[\w./-]+}a) . '/nbd.sock';
}

sub path {
    my ($class, $scfg, $volname, $storeid, $snapname) = @_;
    my ($vtype, undef, $vmid) = $class->parse_volname($volname);
    my $volume = volume_of($storeid, $scfg, $volname, $snapname);
    my $path = $snapname ? "nbd+unix:///$volume?socket=" . nbd_socket_of($scfg) : file_of($volume);
    return wantarray ? ($path, $vmid, $vtype) : $path;
}

### Files

# Waits until the file of a volume is the one that xsan-cli has described, and returns its path.
#
# After a rename or deletion, the kernel may still lead the name to the previous volume.
# xsan-pool puts the id of the volume into the lower half of the inode number.
sub wait_for_file {
    my ($volume, $info) = @_;
    my $file = file_of($volume);
    my $is_current = sub {
        my ($inode, $size_bytes) = (stat($file))[1, 7];
        return $inode && ($inode & 0xffff_ffff) == $info->{id} && $size_bytes == $info->{size_bytes};
    };
    settles($is_current) or die "XSAN: xsan-pool does not show volume $volume as $file\n";
    return $file;
}

sub detach_loop_devices {
    my ($volume) = @_;
    my $is_backed = sub {
        # Another process may have detached it meanwhile.
        open(my $handle, '<', $_[0]) or return 0;
        return (<$handle> // '') eq file_of($volume) . "\n";
    };
    for my $entry (grep { $is_backed->($_) } glob('/sys/block/loop*/loop/backing_file')) {
        my $device = '/dev/' . checked('device', (split('/', $entry))[3], $NAME);
        # After an earlier detach, the device is freed when swtpm closes it, and another file may get its number.
        # This handle delays that until losetup has ended.
        my $is_open = open(my $handle, '<', $device);
        next if !$is_open && $!{ENXIO};
        die "XSAN: cannot open $device: $!\n" if !$is_open;
        run_command(['losetup', '--detach', $device]) if $is_backed->($entry);
        close($handle);
    }
}

# Dies if a program on any host uses a volume.
#
# XSAN refuses changes only while a client is connected. After a restart of its node, an idle guest is not,
# but it still has its hold, or its locks. Asking for a lock also ends those of a dead host.
sub assert_unused {
    my ($volume) = @_;
    detach_loop_devices($volume);
    my @nodes;
    my $is_unused = sub {
        my $info = cli('volume', 'info', $volume);
        # A node that has stopped cleanly keeps its locks and holds until a takeover.
        my $take_from_down_nodes = sub {
            my %is_down = map { ($_->{name}, $_->{state} eq 'down') } cli('cluster', 'status')->{nodes}->@*;
            cli('volume', 'takeover', $volume) if all { $is_down{$_} } @nodes;
            return 0;
        };
        if (@nodes = $info->{locked_by}->@*) {
            my $file = wait_for_file($volume, $info);
            sysopen(my $handle, $file, O_RDWR) or die "XSAN: cannot open $file: $!\n";
            my $whole_file = pack('s s x![q] q q i x![q]', F_WRLCK, SEEK_SET, 0, 0, 0);
            fcntl($handle, F_SETLK, $whole_file) or return $take_from_down_nodes->();
            close($handle);
            $info = cli('volume', 'info', $volume);
        }
        my @holds = grep { !$_->{lost} } ($info->{holds} // [])->@*;
        @nodes = uniq($info->{attached}->@*, map { $_->{node} } @holds) or return 1;
        # Proxmox's QEMU takes no locks.
        return $take_from_down_nodes->();
    };
    settles($is_unused) or die "XSAN: volume $volume is in use at " . join(', ', @nodes) . "\n";
}

### The storage

# Proxmox refuses a plug-in with a newer version than its own, and warns about an older one.
sub api { return min(PVE::Storage::APIVER(), API_VERSION_MAX) }

sub type { return 'xsan' }

sub plugindata {
    return {
        content => [{ images => 1 }, { images => 1 }],
        format => [{ raw => 1 }, 'raw'],
        'sensitive-properties' => {},
    };
}

sub properties {
    return {
        'xsan-data-dir' => {
            description => 'Data directory of the XSAN node on each host.',
            type => 'string',
            format => 'pve-storage-path',
            default => '/var/lib/xsan',
        },
    };
}

sub options {
    my ($class) = @_;
    # All plug-ins share the names of properties, and a second definition stops every program of Proxmox.
    # It asks for the options after all properties, so here it is known whether another plug-in has `policy`.
    $class->private()->{propertyList}->{policy} //=
        { description => 'XSAN policy of new disks.', type => 'string', optional => 1 };
    my @optional = qw(policy xsan-data-dir nodes disable content bwlimit);
    return { pool => { optional => 1, fixed => 1 }, map { $_ => { optional => 1 } } @optional };
}

# Whether a pool exists. Dies unless its volume has its name, so that no foreign volume is changed.
sub has_pool {
    my ($pool) = @_;
    my @pools = cli('libvirt', 'list-pools')->@*;
    my $info = first { $_->{pool} eq $pool } @pools or return 0;
    die "XSAN: pool $pool was not made for Proxmox; choose another with --pool\n" if $info->{volume} ne $pool;
    return 1;
}

sub on_add_hook {
    my ($class, $storeid, $scfg) = @_;
    my ($pool, $policy) = (pool_of($storeid, $scfg), policy_of($scfg));
    nbd_socket_of($scfg);
    my $storages = PVE::Storage::config()->{ids};
    for my $other (grep { $_ ne $storeid && $storages->{$_}->{type} eq 'xsan' } keys %$storages) {
        die "XSAN: storage '$other' uses pool $pool\n" if pool_of($other, $storages->{$other}) eq $pool;
    }
    if (has_pool($pool)) {
        die "XSAN: pool $pool exists, and another Proxmox cluster may use it;"
            . " choose another with --pool, or take over its disks with --pool $pool\n"
            if !$scfg->{pool};
        cli('volume', 'set', $pool, '--policy', $policy);
    } else {
        # Each pool needs a volume, which stores nothing.
        cli('volume', 'create', $pool, '--size', '1MiB', '--policy', $policy);
        if (!eval { call_node('ServePool', $pool, $pool); 1 }) {
            my $error = $@;
            eval { cli('volume', 'delete', $pool, '--yes', '--now') } or warn $@;
            die $error;
        }
    }
    # Without a percentage, the size of that volume does not limit the disks.
    call_node('SetOvercommit', $pool);
    $scfg->{pool} = $pool;
    return undef;
}

sub on_update_hook {
    my ($class, $storeid, $update) = @_;
    nbd_socket_of($update);
    if (defined($update->{policy})) {
        my $pool = pool_of($storeid, PVE::Storage::config()->{ids}->{$storeid});
        die "XSAN: pool $pool does not exist\n" if !has_pool($pool);
        cli('volume', 'set', $pool, '--policy', policy_of($update));
    }
    return undef;
}

# A storage can be removed even if its cluster no longer exists.
sub on_delete_hook {
    my ($class, $storeid, $scfg) = @_;
    my $pool = pool_of($storeid, $scfg);
    return undef if eval { !has_pool($pool) || cli_unless(POOL_IN_USE, 'volume', 'delete', $pool, '--yes', '--now') };
    warn $@ ? "XSAN: pool $pool was not deleted: $@" : "XSAN: pool $pool stays, because it has disks\n";
    return undef;
}

sub activate_storage {
    my $directory = run_directory() . '/pools';
    open(my $mounts, '<', '/proc/self/mounts') or die "XSAN: cannot read the mounts: $!\n";
    return 1 if grep { /^xsan \Q$directory\E fuse/ } <$mounts>;
    die "XSAN: xsan-pool does not serve $directory; run 'systemctl start xsan-pool'\n";
}

# Returns the space of the whole cluster, as data of guests with the storage's policy.
sub status {
    my ($class, $storeid, $scfg, $cache) = @_;
    my @quickly = ('--timeout', STATUS_TIMEOUT_S);
    # A failure is kept too, or each storage would wait for it.
    my $cluster = $cache->{xsan_status} //= eval { cli(@quickly, 'cluster', 'status') } // { error => $@ };
    die $cluster->{error} if $cluster->{error};
    die "XSAN: the node of this host has no quorum\n" if !$cluster->{leader};
    my $pool = cli(@quickly, 'volume', 'info', pool_of($storeid, $scfg));
    my ($total, $used) = map { int($_ / $pool->{replica_count}) } $cluster->@{qw(capacity_bytes used_bytes)};
    return ($total, max($total - $used, 0), $used, 1);
}

### Disks

sub list_images {
    my ($class, $storeid, $scfg, $vmid, $vollist) = @_;
    my $pool = pool_of($storeid, $scfg);
    my $volumes = cli('volume', 'list', '--prefix', "$pool/");
    my %template_of;
    if (grep { $_->{name} =~ m{/base-} } @$volumes) {
        for my $snapshot (cli('snapshot', 'list')->@*) {
            next if $snapshot->{name} !~ m{\A\Q$pool\E/(base-[0-9]+-$NAME)\@(.*)} || $2 ne TEMPLATE_SNAPSHOT;
            $template_of{$_} = $1 for $snapshot->{clones}->@*;
        }
    }
    my @images;
    for my $volume (@$volumes) {
        my ($name, $owner) = $volume->{name} =~ m{/((?:vm|base)-([0-9]+)-$NAME)\z} or next;
        my $template = $template_of{ $volume->{name} };
        my $volid = "$storeid:" . ($template ? "$template/$name" : $name);
        next if $vollist ? !grep { $_ eq $volid } @$vollist : defined($vmid) && $owner ne $vmid;
        my ($size, $format, $used, undef, $ctime) = figures_of($volume);
        my %image = (volid => $volid, vmid => $owner, format => $format, size => $size, ctime => $ctime);
        $image{used} = $used if defined($used);
        $image{parent} = $template if $template;
        push @images, \%image;
    }
    return \@images;
}

# Returns size, format, used bytes, parent and time of creation.
sub figures_of {
    my ($info) = @_;
    my $size_bytes = int(checked('size', $info->{size_bytes}, qr/[0-9]+/));
    return ($size_bytes, 'raw', $info->{used_bytes}, undef, int($info->{created_unix_ms} / 1000));
}

sub volume_size_info {
    my ($class, $scfg, $storeid, $volname, $timeout) = @_;
    my @timeout = $timeout ? ('--timeout', checked('timeout', $timeout, qr/[0-9]+/)) : ();
    my @figures = figures_of(cli(@timeout, 'volume', 'info', volume_of($storeid, $scfg, $volname)));
    return wantarray ? @figures : $figures[0];
}

# Returns the name for a new disk of a guest: the wanted one, or a free one.
sub new_name {
    my ($class, $storeid, $scfg, $vmid, $wanted) = @_;
    $wanted ||= $class->find_free_diskname($storeid, $scfg, $vmid, 'raw');
    my $name = ($class->parse_volname($wanted))[1];
    die "XSAN: disk name '$wanted' must begin with vm-$vmid-\n" if $wanted !~ /\Avm-\Q$vmid\E-/;
    return $name;
}

sub alloc_image {
    my ($class, $storeid, $scfg, $vmid, $format, $name, $size_kib) = @_;
    die "XSAN: disks have the format raw, not $format\n" if $format ne 'raw';
    $name = $class->new_name($storeid, $scfg, $vmid, $name);
    my $volume = volume_of($storeid, $scfg, $name);
    my $size_bytes = checked('size', $size_kib * 1024, qr/[1-9][0-9]*/);
    my $info = cli('volume', 'create', $volume, '--size', $size_bytes, '--policy', policy_of($scfg));
    wait_for_file($volume, $info);
    return $name;
}

sub free_image {
    my ($class, $storeid, $scfg, $volname) = @_;
    my $volume = volume_of($storeid, $scfg, $volname);
    if (!cli_unless(VOLUME_NOT_FOUND, 'volume', 'info', $volume)) {
        warn "XSAN: volume $volume does not exist\n";
        return undef;
    }
    # All checks come first, so that a disk that stays keeps its snapshots.
    assert_unused($volume);
    my @snapshots = cli('snapshot', 'list', $volume)->@*;
    for my $snapshot (@snapshots) {
        my @users = ($snapshot->{clones}->@*, $snapshot->{attached}->@*);
        die "XSAN: snapshot $snapshot->{name} is in use by " . join(', ', @users) . "\n" if @users;
    }
    cli('snapshot', 'delete', checked('snapshot', $_->{name}, qr/\Q$volume\E\@$NAME/), '--yes') for @snapshots;
    cli('volume', 'delete', $volume, '--yes', '--now');
    return undef;
}

# For a running guest, Proxmox then passes the size to QEMU.
sub volume_resize {
    my ($class, $scfg, $storeid, $volname, $size_bytes, $running, $snapname) = @_;
    die "XSAN: a snapshot cannot be resized\n" if $snapname;
    my $volume = volume_of($storeid, $scfg, $volname);
    my $info = cli('volume', 'resize', $volume, '--size', checked('size', $size_bytes, qr/[0-9]+/));
    wait_for_file($volume, $info);
    return undef;
}

sub rename_volume {
    my ($class, $scfg, $storeid, $volname, $vmid, $new_volname) = @_;
    my ($template, $is_template) = ($class->parse_volname($volname))[3, 5];
    die "XSAN: the disk of a template cannot be renamed\n" if $is_template;
    $vmid ||= ($class->parse_volname($new_volname))[2];
    my $name = $class->new_name($storeid, $scfg, $vmid, $new_volname);
    my ($old, $new) = map { volume_of($storeid, $scfg, $_) } $volname, $name;
    assert_unused($old);
    cli('volume', 'rename', $old, $new);
    return "$storeid:" . ($template ? "$template/$name" : $name);
}

sub activate_volume {
    my ($class, $storeid, $scfg, $volname, $snapname) = @_;
    my $volume = volume_of($storeid, $scfg, $volname);
    if ($snapname) {
        my $socket = nbd_socket_of($scfg);
        die "XSAN: $socket is missing; set xsan-data-dir of storage '$storeid'\n" if !-S $socket;
        snapshot_info($volume, $snapname);
    } else {
        wait_for_file($volume, cli('volume', 'info', $volume));
    }
    return 1;
}

sub deactivate_volume {
    my ($class, $storeid, $scfg, $volname, $snapname) = @_;
    return $class->unmap_volume($storeid, $scfg, $volname, $snapname);
}

# Proxmox maps the state of a TPM. swtpm needs a shared mmap, which the files of a pool do not have.
sub map_volume {
    my ($class, $storeid, $scfg, $volname, $snapname) = @_;
    die "XSAN: a snapshot cannot be mapped to a device\n" if $snapname;
    my $volume = volume_of($storeid, $scfg, $volname);
    my $file = wait_for_file($volume, cli('volume', 'info', $volume));
    my ($exit_code, $device, $errors) = capture([qw(losetup --find --show), $file]);
    die "XSAN: $errors\n" if $exit_code != 0;
    return checked('device', $device =~ s/\n\z//r, qr{/dev/loop[0-9]+});
}

sub unmap_volume {
    my ($class, $storeid, $scfg, $volname, $snapname) = @_;
    detach_loop_devices(volume_of($storeid, $scfg, $volname)) if !$snapname;
    return 1;
}

### Snapshots and clones

sub volume_has_feature {
    my ($class, $scfg, $feature, $storeid, $volname, $snapname) = @_;
    my %features = (
        current => [qw(copy sparseinit snapshot template rename)],
        template => [qw(copy sparseinit clone)],
        snapshot => [qw(copy sparseinit snapshot clone)],
    );
    my $kind = $snapname ? 'snapshot' : ($class->parse_volname($volname))[5] ? 'template' : 'current';
    return (grep { $_ eq $feature } $features{$kind}->@*) ? 1 : undef;
}

# Dies if the snapshot does not exist.
sub snapshot_info {
    my ($volume, $snapname) = @_;
    my @snapshots = cli('snapshot', 'list', $volume)->@*;
    my $info = first { $_->{name} eq "$volume\@$snapname" } @snapshots;
    return $info // die "XSAN: volume $volume has no snapshot $snapname\n";
}

sub volume_snapshot {
    my ($class, $scfg, $storeid, $volname, $snapname) = @_;
    cli('snapshot', 'create', volume_of($storeid, $scfg, $volname, $snapname));
    return undef;
}

sub volume_snapshot_delete {
    my ($class, $scfg, $storeid, $volname, $snapname) = @_;
    cli('snapshot', 'delete', volume_of($storeid, $scfg, $volname, $snapname), '--yes');
    return undef;
}

# Proxmox asks this for all disks before it stops the guest.
sub volume_rollback_is_possible {
    my ($class, $scfg, $storeid, $volname, $snapname) = @_;
    snapshot_info(volume_of($storeid, $scfg, $volname), $snapname);
    return 1;
}

sub volume_snapshot_rollback {
    my ($class, $scfg, $storeid, $volname, $snapname) = @_;
    my $volume = volume_of($storeid, $scfg, $volname);
    assert_unused($volume);
    cli('snapshot', 'rollback', volume_of($storeid, $scfg, $volname, $snapname), '--yes');
    return undef;
}

sub create_base {
    my ($class, $storeid, $scfg, $volname) = @_;
    my ($name, $template, $is_template) = ($class->parse_volname($volname))[1, 3, 5];
    die "XSAN: $volname is the disk of a template already\n" if $is_template;
    my $new_name = $name =~ s/\Avm-/base-/r;
    make_template(map { volume_of($storeid, $scfg, $_) } $name, $new_name);
    return $template ? "$template/$new_name" : $new_name;
}

# The rename comes first: a disk that stays writable must not keep the snapshot of a template.
sub make_template {
    my ($old, $new) = @_;
    assert_unused($old);
    cli('volume', 'rename', $old, $new);
    return if eval { cli('snapshot', 'create', "$new\@" . TEMPLATE_SNAPSHOT) };
    my $error = $@;
    eval { cli('volume', 'rename', $new, $old) } or warn $@;
    die $error;
}

sub clone_image {
    my ($class, $scfg, $storeid, $volname, $vmid, $snapname) = @_;
    my ($origin, $is_template) = ($class->parse_volname($volname))[1, 5];
    die "XSAN: a linked clone needs a template or a snapshot\n" if !$is_template && !$snapname;
    my $name = $class->new_name($storeid, $scfg, $vmid);
    my $volume = volume_of($storeid, $scfg, $name);
    cli('volume', 'clone', volume_of($storeid, $scfg, $volname, $snapname || TEMPLATE_SNAPSHOT), $volume);
    return "$origin/$name" if !$snapname;
    # Proxmox does not track the clones of a snapshot, and would fail to delete it.
    cli('volume', 'flatten', $volume);
    return $name;
}

### Export and import, as the size in 8 bytes and then the content

sub volume_export_formats {
    my ($class, $scfg, $storeid, $volname, $snapname, $base_snapshot, $with_snapshots) = @_;
    return $base_snapshot || $with_snapshots ? () : ('raw+size');
}

sub volume_import_formats { return volume_export_formats(@_) }

sub assert_plain_stream {
    my ($format, $base_snapshot, $with_snapshots) = @_;
    die "XSAN: streams have the format raw+size, not $format\n" if $format ne 'raw+size';
    die "XSAN: a stream cannot have snapshots or their differences\n" if $base_snapshot || $with_snapshots;
}

sub read_exactly {
    my ($handle, $size_bytes) = @_;
    my $data = '';
    while (length($data) < $size_bytes) {
        my $count = sysread($handle, $data, $size_bytes - length($data), length($data));
        die "XSAN: cannot read the disk's content: $!\n" if !defined($count) && !$!{EINTR};
        die "XSAN: the disk's content ends too early\n" if defined($count) && $count == 0;
    }
    return $data;
}

sub write_all {
    my ($handle, $data) = @_;
    for (my $done = 0; $done < length($data);) {
        my $count = syswrite($handle, $data, length($data) - $done, $done);
        die "XSAN: cannot write the disk's content: $!\n" if !defined($count) && !$!{EINTR};
        $done += $count // 0;
    }
}

sub copy_bytes {
    my ($from, $to, $size_bytes) = @_;
    for (my $left = $size_bytes; $left > 0; $left -= COPY_BYTES) {
        write_all($to, read_exactly($from, min($left, COPY_BYTES)));
    }
}

sub volume_export {
    my ($class, $scfg, $storeid, $stream, $volname, $format, $snapname, $base_snapshot, $with_snapshots) = @_;
    assert_plain_stream($format, $base_snapshot, $with_snapshots);
    my $volume = volume_of($storeid, $scfg, $volname);
    my $info = $snapname ? snapshot_info($volume, $snapname) : cli('volume', 'info', $volume);
    write_all($stream, pack('Q<', $info->{size_bytes}));
    if ($snapname) {
        my $snapshot = volume_of($storeid, $scfg, $volname, $snapname);
        my @command = (cli_command(), 'volume', 'export', $snapshot, '-', '--content-format', 'raw');
        run_command(\@command, output => '>&' . fileno($stream));
    } else {
        my $file = wait_for_file($volume, $info);
        sysopen(my $handle, $file, O_RDONLY) or die "XSAN: cannot open $file: $!\n";
        copy_bytes($handle, $stream, $info->{size_bytes});
    }
    return;
}

sub volume_import {
    my ($class, $scfg, $storeid, $stream, $volname, $format, undef, @options) = @_;
    my ($base_snapshot, $with_snapshots, $may_rename) = @options;
    assert_plain_stream($format, $base_snapshot, $with_snapshots);
    my ($name, $vmid, $is_template) = ($class->parse_volname($volname))[1, 2, 5];
    my $exists = cli_unless(VOLUME_NOT_FOUND, 'volume', 'info', volume_of($storeid, $scfg, $name));
    die "XSAN: disk $storeid:$name exists\n" if $exists && !$may_rename;
    my $size_bytes = unpack('Q<', read_exactly($stream, 8));
    # The disk of a template gets its name once it is complete.
    my $wanted = $exists || $is_template ? undef : $name;
    my $disk = $class->alloc_image($storeid, $scfg, $vmid, 'raw', $wanted, ($size_bytes + 1023) >> 10);
    my $imported = eval {
        my $volume = volume_of($storeid, $scfg, $disk);
        sysopen(my $handle, file_of($volume), O_WRONLY) or die "XSAN: cannot open $volume: $!\n";
        copy_bytes($stream, $handle, $size_bytes);
        $handle->sync() && close($handle) or die "XSAN: cannot flush $volume: $!\n";
        return $disk if !$is_template;
        $name = $disk =~ s/\Avm-/base-/r if $exists;
        make_template($volume, volume_of($storeid, $scfg, $name));
        return $name;
    };
    return "$storeid:$imported" if $imported;
    my $error = $@;
    eval { $class->free_image($storeid, $scfg, $disk); 1 } or warn $@;
    die $error;
}

1;
