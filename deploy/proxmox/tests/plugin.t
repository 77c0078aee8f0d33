#!/usr/bin/perl -T
# Tests the plug-in against a running cluster, with a stand-in for the few parts of Proxmox that it uses.
# tests/tests/process/proxmox.rs runs it. `sources.t` tests with the real Proxmox.
#
# It needs root, xsan-cli in PATH, and the XSAN_RUN_DIR of a cluster of two or more nodes.
# xsan-pool must serve XSAN_RUN_DIR/pools.
use strict;
use warnings;
no warnings 'once';

use File::Temp qw(tempfile);
use IPC::Open3;
use JSON::PP;
use Scalar::Util qw(tainted);
use Test::More;

my %storages;

BEGIN { $INC{$_} = __FILE__ for qw(JSON.pm PVE/Tools.pm PVE/Storage/Plugin.pm) }

package JSON {
    sub import { *PVE::Storage::Custom::XsanPlugin::decode_json = \&JSON::PP::decode_json }
}

package PVE::Tools {
    sub import { *PVE::Storage::Custom::XsanPlugin::run_command = \&run_command }

    # The lines stay tainted, which is stricter than Proxmox.
    sub run_command {
        my ($command, %options) = @_;
        my ($input, $output, $errors) = map { scalar(File::Temp::tempfile()) } 1 .. 3;
        syswrite($input, $options{input} // '');
        sysseek($input, 0, 0);
        my @outputs = ($options{output} // '>&' . fileno($output), '>&' . fileno($errors));
        waitpid(IPC::Open3::open3('<&' . fileno($input), @outputs, @$command), 0);
        my $status = $?;
        for ([$output, $options{outfunc}], [$errors, $options{errfunc} // \&Test::More::note]) {
            my ($file, $reader) = @$_;
            seek($file, 0, 0);
            while (my $line = <$file>) { $reader->($line =~ s/\r?\n//r) }
        }
        die "@$command failed\n" if $status && !$options{noerr};
        return $status >> 8 || $status;
    }
}

package PVE::Storage {
    sub config { return { ids => \%storages } }
}

package PVE::Storage::Plugin {
    sub find_free_diskname {
        my ($class, $storeid, $scfg, $vmid) = @_;
        my %is_taken = map { ($_->{volid} =~ s/.*-//r, 1) } $class->list_images($storeid, $scfg, $vmid)->@*;
        return "vm-$vmid-disk-" . (grep { !$is_taken{$_} } 0 .. 9)[0];
    }
}

$ENV{XSAN_RUN_DIR} or die "set XSAN_RUN_DIR\n";
# Taint mode refuses a PATH with directories that all users can write to.
($ENV{PATH}) = join(':', grep { m{\A/} && -d && !((stat)[2] & 2) } split(/:/, $ENV{PATH})) =~ /(.*)/;
delete @ENV{qw(IFS CDPATH ENV BASH_ENV)};
my ($source) = __FILE__ =~ m{(.*)plugin\.t\z};
require(($source =~ m{\A/} ? '' : './') . "$source../XsanPlugin.pm");

my $MIB = 1 << 20;
my @warnings;
local $SIG{__WARN__} = sub { push @warnings, @_ };

sub outside { return $_[0] . substr($ENV{XSAN_RUN_DIR}, 0, 0) }

# Passes each call on with tainted arguments, as pvedaemon may.
sub Tainting::AUTOLOAD {
    my (undef, @arguments) = @_;
    my $method = $Tainting::AUTOLOAD =~ s/.*:://r;
    @arguments = map { defined && !ref ? outside($_) : $_ } @arguments;
    return PVE::Storage::Custom::XsanPlugin->$method(@arguments);
}
my $plugin = 'Tainting';

sub cli { return PVE::Storage::Custom::XsanPlugin::cli(@_) }

sub refused {
    my ($action, $pattern, $title) = @_;
    like(eval { $action->(); 'no error' } // $@, $pattern, $title);
}

sub add_storage {
    my ($storeid, %options) = @_;
    my $scfg = { type => 'xsan', map { $_ => outside($options{$_}) } keys %options };
    $plugin->on_add_hook($storeid, $scfg);
    return $storages{$storeid} = $scfg;
}

sub disks { return [sort map { $_->{volid} } $plugin->list_images($_[0], $storages{ $_[0] }, $_[1])->@*] }

sub open_disk {
    my ($volname) = @_;
    $plugin->activate_volume('tank', $storages{tank}, $volname);
    open(my $file, '+<', scalar($plugin->path($storages{tank}, $volname, 'tank'))) or die "$volname: $!";
    return $file;
}

sub write_disk { syswrite(open_disk($_[0]), $_[1]) == length($_[1]) or die "$_[0]: $!" }

sub read_disk {
    sysread(open_disk($_[0]), my $text, 512) or die "$_[0]: $!";
    return $text =~ s/\0+\z//r;
}

# The plug-in sent its commands to the cluster of the caller's shell.
@ENV{qw(XSAN_ADDRESS XSAN_CREDENTIALS)} = ('no address', '/absent');

cli(qw(policy create gold --replica-count 2));
refused(sub { add_storage('tank', policy => 'tin') }, qr/error \d+.*tin/, 'an unknown policy');
my $tank = add_storage('tank', policy => 'gold');
my $other = add_storage('tank-2');
refused(sub { add_storage('third', pool => 'pve-tank') }, qr/'tank' uses/, 'the pool of another storage');
$plugin->on_update_hook('tank-2', { policy => outside('gold') });
is(cli(qw(volume info pve-tank-2))->{policy}, 'gold', 'another policy');
ok($plugin->activate_storage('tank', $tank), 'the storage is active');
my $capacity_bytes = cli(qw(cluster status))->{capacity_bytes};
is(($plugin->status('tank', $tank, {}))[0], $capacity_bytes / 2, 'space for two replicas');

my $disk = $plugin->alloc_image('tank', $tank, 100, 'raw', undef, 2048);
is($disk, 'vm-100-disk-0', 'the first free name');
is(cli(qw(volume info pve-tank/vm-100-disk-0))->{policy}, 'gold', 'the policy of the storage');
my $size = $plugin->volume_size_info($tank, 'tank', $disk, 5);
ok($size == 2 * $MIB && !tainted($size), 'sizes are given in KiB and returned in bytes');
refused(sub { $plugin->alloc_image('tank', $tank, 100, 'raw', $_, 4) }, qr/disk name/, "the name $_")
    for 'vm-101-disk-0', 'vm-100-a@b', 'vm-100-a/../b', 'base-100-disk-0';

$plugin->alloc_image('tank-2', $other, 100, 'raw', undef, 4);
cli('volume', 'create', $_, '--size', '1MiB') for 'vm-100-disk-1', 'pve-tank/notes';
is_deeply(disks('tank'), ["tank:$disk"], 'a storage lists only its own disks');
is_deeply(disks('tank', 10), [], 'and only those of the given guest');

write_disk($disk, 'first');
$plugin->volume_snapshot($tank, 'tank', $disk, 'monday');
write_disk($disk, 'second');
my $guest = open_disk($disk);
sysread($guest, my $ignored, 512);
$plugin->volume_resize($tank, 'tank', $disk, 4 * $MIB, 1);
is(-s $guest, 4 * $MIB, 'an open disk grows');
refused(sub { $plugin->free_image('tank', $tank, $disk) }, qr/in use at/, 'an open disk is not deleted');
close($guest);
$plugin->volume_snapshot_rollback($tank, 'tank', $disk, 'monday');
is_deeply([read_disk($disk), -s open_disk($disk)], ['first', 2 * $MIB], 'a rollback restores content and size');

my $copy = $plugin->clone_image($tank, 'tank', $disk, 101, 'monday');
is(read_disk($copy), 'first', 'a clone of a snapshot');

my $stream = tempfile();
$plugin->volume_export($tank, 'tank', $stream, $disk, 'raw+size', 'monday');
$plugin->volume_snapshot_delete($tank, 'tank', $disk, 'monday');
$plugin->free_image('tank', $tank, $copy);
my $import = sub {
    sysseek($stream, 0, 0);
    return $plugin->volume_import($tank, 'tank', $stream, $_[0] // $disk, 'raw+size', undef, undef, 0, 1);
};
is($import->(), 'tank:vm-100-disk-1', 'an import takes a free name');
is(read_disk('vm-100-disk-1'), 'first', 'and has the content of the export');
is($import->('base-200-disk-3'), 'tank:base-200-disk-3', 'the import of a template');
$plugin->free_image('tank', $tank, 'base-200-disk-3');
truncate($stream, $MIB);
refused($import, qr/ends too early/, 'a stream that was cut');

is($plugin->create_base('tank', $tank, $disk), 'base-100-disk-0', 'a template');
my $clone = $plugin->clone_image($tank, 'tank', 'base-100-disk-0', 101);
is(read_disk($clone), 'first', 'a linked clone has its content');
my $renamed = $plugin->rename_volume($tank, 'tank', $clone, 102);
my @left = ('tank:base-100-disk-0', 'tank:base-100-disk-0/vm-102-disk-0', 'tank:vm-100-disk-1');
is_deeply([$renamed, disks('tank')], [$left[1], \@left], 'a reassigned clone keeps its template');
refused(sub { $plugin->free_image('tank', $tank, 'base-100-disk-0') }, qr/in use by/, 'a used template');

# The kernel still has the old name when the new disk gets it.
read_disk('vm-100-disk-1');
$plugin->rename_volume($tank, 'tank', 'vm-100-disk-1', 100, 'vm-100-disk-2');
read_disk('vm-100-disk-2');
$plugin->alloc_image('tank', $tank, 100, 'raw', 'vm-100-disk-1', 2048);
is(read_disk('vm-100-disk-1'), '', 'a reused name leads to the new disk');

# A migration failed, because swtpm closed its loop device just before the plug-in ran losetup.
{
    my ($name) = $plugin->map_volume('tank', $tank, 'vm-100-disk-1') =~ m{/dev/(.*)};
    my $is_mapped = sub {
        open(my $entry, '<', "/sys/block/$name/loop/backing_file") or return 0;
        return (<$entry> // '') eq "$ENV{XSAN_RUN_DIR}/pools/pve-tank/vm-100-disk-1\n";
    };
    open(my $swtpm, '<', "/dev/$name") or die "$name: $!";
    $plugin->unmap_volume('tank', $tank, 'vm-100-disk-1');
    no warnings 'redefine';
    local *PVE::Storage::Custom::XsanPlugin::run_command = sub {
        close($swtpm);
        $is_mapped->() or die "$name is free, and losetup could detach another file\n";
        return PVE::Tools::run_command(@_);
    };
    is(eval { $plugin->unmap_volume('tank', $tank, 'vm-100-disk-1') } // $@, 1, 'swtpm ends during an unmap');
    ok(PVE::Storage::Custom::XsanPlugin::settles(sub { !$is_mapped->() }), 'and its loop device is detached');
}

$plugin->free_image('tank', $tank, s/tank://r) for reverse(disks('tank')->@*);
is_deeply(\@warnings, [], 'no warnings');
$plugin->on_delete_hook('edited', { pool => 'vm-100-disk-1' });
$plugin->on_delete_hook('tank-2', delete($storages{'tank-2'}));
refused(sub { add_storage('tank-2') }, qr/pool pve-tank-2 exists/, 'an existing pool must be named');
is_deeply(
    [sort map { $_->{name} } cli(qw(volume list))->@*],
    [qw(pve-tank pve-tank-2 pve-tank-2/vm-100-disk-0 pve-tank/notes vm-100-disk-1)],
    'all other volumes are left',
);

done_testing();
