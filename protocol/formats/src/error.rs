//! The table of error numbers.
//!
//! Users see the number, the name and the texts; only the number crosses the wire.
//! Each module has its own typed errors. Their `code()` returns the number from this table.
//!
//! Invariants
//! - A number is never used again for another error.
//! - `docs/errors/README.md` is generated from this table; a test compares them.

use std::fmt;

/// The reaction of a caller to an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// Do not retry: the same request fails again.
    Never,
    /// Fetch a newer cluster map, then retry.
    Refresh,
    /// Wait a short time, then retry.
    Backoff,
}

macro_rules! errors {
    ($( $number:literal $name:ident $retry:ident $what:literal $remedy:literal; )*) => {
        /// An error number, with its name, its texts and the reaction of the caller.
        #[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
        #[repr(u16)]
        pub enum Code { $( #[doc = $what] $name = $number, )* }

        impl Code {
            /// Every code, in ascending order of the numbers.
            pub const ALL: &'static [Code] = &[ $( Code::$name, )* ];

            pub const fn name(self) -> &'static str {
                match self { $( Code::$name => stringify!($name), )* }
            }

            /// The description of the error, for the operator.
            pub const fn what(self) -> &'static str {
                match self { $( Code::$name => $what, )* }
            }

            /// The action that the operator should take.
            pub const fn remedy(self) -> &'static str {
                match self { $( Code::$name => $remedy, )* }
            }

            pub const fn retry(self) -> Retry {
                match self { $( Code::$name => Retry::$retry, )* }
            }

            /// Returns the code with this number, or `None` if only a newer release knows the number.
            pub const fn from_number(number: u16) -> Option<Self> {
                match number { $( $number => Some(Code::$name), )* _ => None }
            }
        }
    };
}

errors! {
    1   Internal            Never   "an internal check of XSAN failed: this is a bug" "keep the logs of the node and report the bug";
    2   InvalidArgument     Never   "a value in the request is malformed or out of range" "correct the value that the message names";
    3   NotFound            Never   "the name or id does not exist" "list the existing ones and correct the name";
    4   AlreadyExists       Never   "the name is already in use" "choose another name, or delete the item that has it";
    5   Timeout             Backoff "no answer arrived within the time limit" "check the cluster with xsan-cli health, then try again";
    6   Busy                Backoff "a queue of the node is full" "try again; if the error stays, the node that the message names is overloaded";
    7   Unsupported         Never   "this release or this host does not support the request" "upgrade the part that the message names, or leave out the option";
    8   ConfigInvalid       Never   "a setting in the configuration of the node is not valid" "correct the field that the message names";
    9   DataDirUnusable     Never   "the node cannot use its data directory" "check that the directory is writable, has free space and is not used by another node";
    10  AddressInUse        Never   "another program uses an address or port of the node" "stop the other program, or configure another port";
    11  MemoryShort         Never   "the node cannot get the memory that its buffers or its devices need" "add memory, or lower dataplane.memory or dataplane.checksum_cache";
    12  Unreachable         Backoff "no node answers at the address" "check that the node runs and is reachable, or name another node with --address or XSAN_ADDRESS";
    13  HostShort           Backoff "the host has too little free memory, lockable memory, file descriptors or threads" "wait, because the node tries again by itself; if the error stays, stop other programs or raise the limits of the service";
    14  FileInvalid         Never   "a file is damaged, incomplete, or of another kind" "name another file, or write this one again";
    15  ProgramMissing      Never   "this host lacks a program that the command needs" "install the package that the message names";
    16  ImageFailed         Never   "qemu-img cannot read or write the disk image" "remove the cause that the message names, then repeat the command";
    17  ImageExternal       Never   "the disk image takes data from other files" "check that these files may be read, then repeat the command with --allow-external-files; refuse images from others";
    18  Interrupted         Never   "the user interrupted the command" "repeat the command";
    19  FileUnusable        Never   "a file of the command cannot be read or written" "check the path, its permissions and its free space";
    20  NotADisk            Never   "the file is no disk image" "check where the file came from; to copy its bytes as they are, repeat the command with --format raw";
    21  ImageEncrypted      Never   "the disk image is encrypted" "decrypt it first, for example with qemu-img convert; to copy the encrypted bytes, repeat the command with --format raw";
    22  BackingMissing      Never   "the disk image takes data from another file, which is not available" "put that file where the image expects it, or get an image that is complete in itself";
    23  SeveralDisks        Never   "the archive contains several disks" "import each into a volume of its own, with --member NAME";
    24  RepositoryUnusable  Never   "the repository of backups cannot be read or written" "check its address, its permissions and its free space; S3 needs AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, and --endpoint or AWS_ENDPOINT_URL";
    25  BackupDamaged       Never   "a file of a backup is damaged or missing" "xsan-cli backup verify lists the points that can be restored; make a new one with xsan-cli backup create --full";
    26  RepositoryMissing   Never   "the place has no repository of backups" "mount the backup disk, or correct --repository; to begin a new repository there, add --new-repository once";
    27  RepositoryUnknown   Never   "the repository is none of those that have the earlier backups" "mount the right disk, or correct --repository; to use this one too, add --new-repository once";
    28  VersionsKept        Never   "the bucket keeps the versions of deleted files, so they still use space" "allow the key s3:ListBucketVersions and s3:DeleteObjectVersion, or wait until Object Lock ends; the next backup that deletes a point tries again";
    29  PointPartial        Never   "a backup has saved only some of its volumes" "remove the cause that xsan-cli backup create has reported, and repeat that command; xsan-cli backup list shows the points that have all volumes";
    30  SourceUnreadable    Never   "objects of the other S3 server cannot be read" "check its address, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY; then repeat the command, which skips the objects that it has copied";
    31  PassphraseNeeded    Never   "the points are encrypted, and the passphrase is missing or is another one" "name the file with their passphrase in --key-file; only a new backup can go on without it, by --full";
    32  PointNeeded         Never   "later points build on the point, or a restore reads it" "delete the later points too with --with-later, or wait for the restore";
    33  DiskNotMounted      Never   "the place of a backup is below a mount point that is not mounted" "mount that disk; if it is gone for good, remove it from /etc/fstab or delete its mount unit";
    34  BackupUnencrypted   Never   "the source is encrypted, and its backup would not be" "give a passphrase with --key-file; to store the data unencrypted, give --allow-unencrypted";
    35  DiskIncomplete      Never   "the file of a pool is an overlay or the backing file of one, and the other files of that disk cannot come along" "follow the message; --alone takes only the bytes of this file, and a rollback then changes the disk of each overlay on it";
    36  ImageAmbiguous      Never   "the file may be a raw disk or an image, and its name does not say which" "give --format raw to copy its bytes, or --detect to unpack and convert it as its content suggests";
    47  PointsDiffer        Never   "the snapshots have one name, but were taken at different times" "choose snapshots of xsan-cli vm snapshot or of a schedule, or roll back single disks with xsan-cli snapshot rollback";
    48  VolumeDeleted       Never   "the volume is deleted, and only its scheduled snapshots remain" "clone one of them with xsan-cli volume clone, or free their space with xsan-cli volume delete --now";
    49  DiskUntranslated    Never   "a disk in the guest's definition has no known volume at this site" "leave it out with xsan-cli mirror guest --without DISK, and give the guest the right disk before it starts";

    100 ClusterIdMismatch   Never   "the node belongs to another cluster" "correct --cluster-id or --join-address";
    101 NodeIdTaken         Never   "another node of the cluster already has this name" "give this node another name with --node-id; if it has lost its data directory, first run xsan-cli node remove --force NODE";
    102 VersionMismatch     Never   "the two programs have no protocol version in common" "upgrade the older program";
    103 JoinAddressDead     Backoff "no node answers at the join address" "check that the node at --join-address runs and is reachable, then try again";
    104 NoQuorum            Backoff "the control plane has no leader, because too few voters are up" "start the nodes that are down, until a majority of the voters is up";
    105 NotLeader           Refresh "this node is not the leader of the control plane" "send the request to the leader that the answer names";
    106 NodeNotFound        Never   "the cluster has no node with this name or number" "find the node with xsan-cli node list";
    107 ClusterExists       Never   "the data directory already contains another node" "to start that node, give only --data-dir; for a new node, choose another --data-dir";
    108 TooFewNodes         Never   "the cluster has fewer nodes or failure domains than the volume needs replicas or fragments" "add nodes, or lower the replica count; for fragments, choose a smaller code";
    109 LeaseEnded          Backoff "the lease of the node has ended, because the node cannot reach the leader" "check the network between the node and the leader";
    110 ClusterFull         Never   "the cluster has reached its maximum number of nodes, volumes, pools or tasks" "delete those that are no longer needed, or create a second cluster";
    111 MaintenanceStopsIo  Never   "the I/O of some groups would stop without this node" "wait until xsan-cli cluster status shows no degraded group, or repeat the command with --force";
    112 NodeNeeded          Never   "the other nodes cannot take over the replicas or fragments of this node" "add a node or storage first; if this node is dead, remove it with --force";
    113 LastNode            Never   "this node is the only node of the cluster" "to end the cluster, stop the node and delete its data directory";
    114 NodeIsUp            Never   "the node is not down, and only a dead node can be removed with --force" "leave out --force, or stop the node first";
    115 NodeRemoved         Never   "the node was removed from its cluster" "to use the host again as a new node, delete the data directory and join the cluster again with --force-format PATH for each of its block devices";
    116 NodeBusy            Backoff "the node cannot leave the cluster yet" "wait until the node holds no replica and no volume is attached there";
    117 RaftLogLost         Never   "the Raft log and the vote of the node are missing" "if control/raft.redb was moved, move it back; else remove the node with xsan-cli node remove --force, delete its data directory, and join the cluster again with --force-format PATH for each of its block devices";
    118 LifeNotRegistered   Backoff "the cluster has not registered the running data process of the node yet" "wait, because the data process registers itself; if the error stays, read the log of xsan-control on that node";
    119 ReleaseTooOld       Never   "the release of the node is older than the features that the cluster uses" "install the release that the other nodes run, then start the node again";
    120 UpgradeUnfinished   Never   "some nodes do not support the new release yet" "upgrade and start the nodes that the message names, or remove them; then finish the upgrade";
    121 DataDirOutdated     Never   "the data directory was restored from an older copy, which lacks data that the node has acknowledged since" "restore the directory as it was when the node last stopped; else remove the node with xsan-cli node remove --force, delete its data directory, and join the cluster again with --force-format PATH for each of its block devices";
    122 DataDirDamaged      Never   "a required file in the data directory is damaged, or belongs to another node" "follow the message, or restore the file as it was when the node last stopped, never an older copy; else remove the node with xsan-cli node remove --force, delete its data directory, and join the cluster again with --force-format PATH for each of its block devices";
    123 NodeFenced          Never   "the cluster was recovered without this node" "start the node once with --recover --join-address and the address of a running node; if it was removed since, delete its data directory, and join the cluster again with --force-format PATH for each of its block devices";
    124 RecoveryRefused     Never   "a recovery or restore is not needed, or would discard newer state" "follow the message";
    125 RecoveryUnfinished  Never   "new data would be placed in groups that only fenced nodes hold" "let these nodes rejoin, or give them up with xsan-cli node remove --force; xsan-cli health names them";
    126 ClusterNotFound     Never   "no node of the cluster announces itself on this network" "check the cluster's name and --bind-ip; if the network drops multicast, name a node with --join-address";
    130 CredentialsNeeded   Never   "the cluster is secure, and does not know the caller" "name a user's file with --credentials or XSAN_CREDENTIALS, or run the command as root on a node; xsan-cli user create makes that file";
    131 Denied              Never   "the caller's role does not allow it" "use the credentials of another user; xsan-cli user list shows the roles";
    132 ClusterOpen         Never   "the cluster is not secure, so it has no users, tokens or certificates" "run xsan-cli cluster secure, or leave out the credentials or the token";
    133 SecuringUnfinished  Never   "not all nodes have followed the change of the cluster's keys" "start or remove the nodes that the message names, then repeat the command";
    134 TokenInvalid        Never   "the token is damaged, used, expired, of another cluster, or older than the last rotation" "make a new one with xsan-cli token create";
    135 ApprovalNeeded      Never   "the cluster is secure, and no operator has approved the node" "run xsan-cli node approve on a node of the cluster, or join with --token-file";
    136 NodeUntrusted       Never   "the certificate of the node is not one of the cluster that the credentials belong to" "check the address and the clock of this host; else get new credentials with xsan-cli user export";
    137 CredentialsTooOld   Never   "a further rotation would end credentials that users still have" "as root on a node, run xsan-cli user export NAME --replace --out FILE for each of these users, or delete them";
    138 LinkBroken          Never   "a node cannot reach a port of another node with full-size packets" "open the ports in the firewalls, and give all hosts and switches the same MTU; then run xsan-cli network check";
    139 PeerTokenInvalid    Never   "the token is damaged, used or expired, or is no token for a peer" "make a new one on the other cluster with xsan-cli peer token";
    140 PeerSilent          Never   "the other cluster does not answer, or does not know this one" "check the network with xsan-cli peer list; if that site is lost, use xsan-cli mirror promote --force";
    141 OpenNotChosen       Never   "the cluster is open, so anyone who reaches it can read and delete everything" "run xsan-cli cluster secure; to accept that danger, give --open to xsan-node, or --stay-open to cluster upgrade finish";
    142 ProtectionLowered   Never   "the new policy has fewer replicas than the data has now, or no encryption" "choose another policy, or give --lower-protection";
    143 PrefixTaken         Never   "the prefix of a tenant overlaps that of another, or covers names that exist" "choose another prefix; to give the existing names to a new tenant, add --hand-over";

    200 StoreNotFormatted   Never   "the device contains no store" "correct the path; when a node starts, it formats empty devices, and other devices only if --force-format names them";
    201 DeviceInUse         Never   "the device contains other data, or a store that this node cannot use: of another cluster or node, damaged, or without its second device" "correct the path, or erase the device with --force-format PATH at the start of the node, or with that option of xsan-cli device add; all data on the device that the message names is then lost";
    202 StorageFull         Never   "the pool has no space left for the write" "delete or trim data, or add devices; if xsan-cli quota list shows a full quota for the name, raise that instead";
    203 JournalFull         Backoff "the journal of the store is full, because destage is slower than the writes" "try again; if the error stays, the capacity device is too slow";
    204 StoreFailed         Refresh "a device of the store has failed, so the store accepts no more writes" "connect the device again, or run xsan-cli device replace for it; meanwhile, the replicas are rebuilt on other stores";
    205 ChecksumMismatch    Backoff "stored data does not match its checksum" "no action is needed, because the data is repaired from another replica; replace the device if the error returns";
    206 StoreCorrupt        Never   "the store cannot be opened, because its own records are damaged" "restart the node with --force-format PATH for each device of the store, or replace the device if the error returns; meanwhile, the replicas are rebuilt on other stores";
    207 DeviceTooSmall      Never   "the device is too small for a store" "use a device or file of at least the size that the message names";
    208 FormatUnsupported   Never   "this release cannot read the format of the stored data" "start the release that wrote the data; to give up the data of a store, start the node with --force-format PATH for each of its devices";
    209 DeviceUnusable      Never   "the node cannot open, lock or measure the device" "check that the path exists, that no other process uses the device, and that a file has room to be allocated in full";
    210 KeyWrong            Never   "a store is encrypted, and the node has no key that opens it" "let storage.key_command print the key of the store, and start the node again; the store is unchanged";
    211 KeyUnavailable      Never   "storage.key_command fails, or prints no usable key" "run the command as the user of the node, and correct it; a key has at least 32 random characters, in hex or base64";
    212 DeviceNeeded        Never   "the device holds data that has no other place" "follow the message; xsan-cli device list shows the devices of all nodes";
    213 DeviceNotFound      Never   "the node has no device with this path" "use a path that xsan-cli device list shows";
    214 EncryptionMissing   Never   "too few nodes have an encrypted store for the replicas of the policy" "set storage.key_command on more nodes and restart them; then remove and add their devices with xsan-cli device";
    215 DevicesOutOfReach   Never   "the node or its data process does not answer, so its devices cannot be changed" "start the node; if none of its stores opens, its log names the cause";
    216 KeepersUnreachable  Backoff "too few stores with fragments of the cold data answer" "start the nodes that xsan-cli cluster status shows as down";
    217 FragmentsLost       Never   "too few intact fragments of the cold data are left" "restore the data from a backup, or give it up with xsan-cli volume accept-loss; xsan-cli health names the volumes";
    218 BlocksLost          Never   "the volume has lost blocks, because all their replicas were given up or damaged" "restore a backup to a new volume; or list the ranges with xsan-cli volume missing, and go on without them with xsan-cli volume accept-loss";
    219 PagesLost           Never   "pages of the volume are damaged on all replicas that are up" "start the nodes that are down; else restore a backup, or give the pages up with xsan-cli volume accept-loss";
    222 StoreMissing        Never   "a device is missing, or does not hold the store that the node expects there" "connect the disk of that store, or correct storage.devices and restart the node; if the store is lost, run xsan-cli device remove for the path, and device add for its replacement";
    223 StoreNotNamed       Never   "a format would erase an XSAN store, and the command does not name that store" "if the data directory of its node is only absent, bring that back, and format nothing; to lose the store, repeat the command with the option of the message";
    224 StoreDropped        Never   "the configuration no longer lists a device whose store has replicas" "undo the change of the configuration, and start the node; then use xsan-cli device add for a new disk, and device remove for the old one";
    225 ErasureUnfinished   Never   "a removed device is not erased yet, so it may still have data" "wait while xsan-cli device list shows progress; else connect the disk and start the node again, or erase the disk by other means";

    300 NotPrimary          Refresh "this node is not the primary of the group" "refresh the cluster map and send the request to the primary";
    301 StaleEpoch          Refresh "the request belongs to an older configuration of the group" "refresh the cluster map and send the request again";
    302 GroupInactive       Backoff "too few replicas of the group are up, so its I/O has stopped" "start the nodes that xsan-cli cluster status shows as down";
    303 OutOfRange          Never   "the request reaches beyond the end of the volume" "use only offsets within the size of the volume";
    304 VolumeNotFound      Never   "no volume has this name" "find the volume with xsan-cli volume list";
    305 VolumeExists        Never   "a volume with this name already exists" "choose another name";
    306 VolumeAttached      Never   "a client has the volume open" "close the volume at the nodes that have it open, or end its NVMe exports; xsan-cli volume info shows both; if a node is down, or a client has ended without closing the volume, run xsan-cli volume takeover";
    307 Fenced              Never   "another client has taken over the volume, or a newer session of the same client has replaced this session" "connect again, after a check that no other client still needs the volume";
    308 FrameInvalid        Never   "a message between two programs is malformed" "upgrade the older program; if the releases are equal, check the network";
    // Number 309 was `AuthFailed`. It stays unused.
    310 ShrinkLosesData     Never   "the new size is smaller than the volume" "to shrink the volume, repeat the command with --allow-shrink; all data beyond the new end is lost";
    311 ReplicaBehind       Backoff "the replica does not have the requested version yet" "wait: the replica is being brought up to date";
    312 ClientGone          Never   "the client disconnected before its request was carried out" "connect again and read the data to see whether it was written";
    313 PolicyInUse         Never   "volumes, object stores or file systems follow the policy" "give them another policy with xsan-cli volume set NAME --policy POLICY, or the same with bucket set or fs set";
    314 HasSnapshots        Never   "the volume has snapshots" "delete its snapshots first, with xsan-cli snapshot delete";
    315 HasClones           Never   "volumes were cloned from the snapshot" "detach these volumes with xsan-cli volume flatten, or delete them";
    316 SnapshotLate        Backoff "a node did not answer in time, so the snapshot was not taken" "try again; if the error stays, find the node with xsan-cli health";
    317 SnapshotReadOnly    Never   "a snapshot never changes" "clone it with xsan-cli volume clone, and change the clone";
    318 ContentDiffers      Never   "the volume does not have the content that the changes build on" "roll it back to the snapshot that the message names; else import a complete backup into a new volume";
    319 Moved               Refresh "the data was moved to other devices" "refresh the cluster map and send the request again";
    320 VolumeMoving        Never   "the data of the volume is still moving to other devices" "wait until xsan-cli task list no longer shows the move; xsan-cli task cancel reverses any but that of volume flatten --copy";
    321 DataShared          Never   "other volumes share data with the volume, or other buckets share its store, and would move too" "give all of them one policy: xsan-cli volume set <name> --policy <policy> --related, or the same with bucket set; or copy one volume out with xsan-cli volume flatten <name> --copy --policy <policy>";
    322 MinimumTooHigh      Never   "the devices cannot keep the minimum beside those of other volumes" "choose a lower --iops-min, or lower that of other volumes";
    323 PoolFull            Never   "the files of the libvirt pool would be larger than its parent volume" "enlarge the parent: xsan-cli volume resize <parent> --size <size>; thin volumes need no space for that";
    324 PoolInUse           Never   "the libvirt pool still has files" "delete or rename its files first: virsh vol-list <pool>";
    325 PoolDirUnusable     Never   "the directory for libvirt pools cannot be used" "start xsan-pool as root, on a host with FUSE (/dev/fuse), with a directory that no program uses";
    326 LibvirtFailed       Never   "libvirt on the host of the node did not make the change" "follow the message, then repeat the command; libvirtd, xsan-pool and xsan-libvirt must be on that host";
    327 VolumeHasData       Never   "the volume has data, which the command would overwrite" "import into a new volume, or repeat the command with --overwrite: all data of the volume is lost";
    328 VolumeTooSmall      Never   "the volume is smaller than the disk image" "enlarge it with xsan-cli volume resize, or import into a new volume";
    329 SnapshotUnflushed   Never   "the snapshot exists, but a power failure of all hosts could still take writes from it" "follow xsan-cli health, and check xsan-cli volume missing; for a backup, take a new snapshot";
    330 VhostSocketFailed   Never   "the socket for virtual machines cannot be opened" "follow the log of the node's data process; the path may have at most 107 bytes, so a shorter cluster.data_dir can help";
    331 VhostSocketInUse    Never   "a virtual machine uses the socket" "stop the virtual machine or remove the disk from it, then repeat the command";
    336 TooManyLocks        Never   "programs hold too many locks of one file, or of all files together" "end some of the programs that use the file; xsan-cli volume info shows their nodes";
    337 PoolServerReplaced  Never   "another run of xsan-pool serves the files on this host" "run only one xsan-pool on each host; programs that still use files of the earlier run must open them again";
    338 LocksLost           Never   "the host was cut off, and another host has taken over the locked file" "end the program that used the file on this host, for example the guest; its data continues on the other host";
    339 TaskRunning         Never   "an import, restore or export is using the volume or snapshot" "wait until xsan-cli task list no longer shows it, or end it with xsan-cli task cancel";
    340 VolumeIncomplete    Never   "an import or restore has left the volume incomplete" "repeat that command, delete or roll back the volume, or accept it with xsan-cli task cancel --keep";
    341 VolumeErasing       Never   "the data behind the end of the volume is still being erased" "wait until xsan-cli task list no longer shows the erasure, then repeat the command";
    342 MoveTooLarge        Never   "the data would not fit into its new stores below the fill limit" "add devices, delete or trim data, or raise the limit with xsan-cli cluster set fill-limit";
    343 TaskEnded           Never   "the task was cancelled, or its command did not report for too long" "see the state of the volume with xsan-cli task list, then repeat the command";
    344 MoveStopsIo         Never   "too many nodes are down for the new groups of a move, so it would stop the volume" "first start or remove the nodes that xsan-cli cluster status shows as down";
    345 ClientOutdated      Never   "the volume got another content while a client of this host was not connected" "stop that client, because its caches do not fit the volume; then run xsan-cli volume takeover, and open the volume again";
    346 GroupsDown          Never   "too many nodes are down for the groups of a new volume, bucket or file system, so parts of it would serve no I/O" "start or remove the nodes that the message names, or choose more replicas";
    350 BucketNotFound      Never   "no bucket has this name" "find the bucket with xsan-cli bucket list, or create it with xsan-cli bucket create";
    351 ObjectNotFound      Never   "the bucket has no object with this key" "find the key with xsan-cli object list";
    352 BucketNotEmpty      Never   "the bucket still has objects, or earlier versions of objects" "delete them first; earlier versions are deleted through S3";
    353 ConditionFailed     Never   "the object does not meet the condition of the request" "read the object again, and decide whether the change is still wanted";
    354 TooManySiblings     Never   "the key has 64 values that no write has replaced" "show them with xsan-cli object info, and replace them with xsan-cli object put --seen";
    355 UploadNotFound      Never   "the upload in parts does not exist, or has ended" "start the upload again";
    356 PartInvalid         Never   "a named part was not uploaded, or has another content" "upload that part again, then complete the upload";
    357 ServiceAbsent       Backoff "no node runs the service of the object store or file system now" "try again; if the error stays, follow xsan-cli health";
    358 SessionEnded        Backoff "the node was silent for too long, so the service has ended its transfers" "repeat the transfer";
    359 ObjectTooLarge      Never   "the object or part is larger than the limit" "split the data; an object has at most 5 TiB, and a part or a single S3 request 5 GiB";
    360 PartTooSmall        Never   "a part other than the last one is smaller than 5 MiB" "upload the object in larger parts";
    361 VersionNotFound     Never   "the key has no value with this version" "show its present versions with xsan-cli object info";
    362 MetadataDamaged     Never   "the log or the database of the object store or file system cannot be read" "keep the logs of the node that runs the service, and report the bug";
    363 WriteUnsettled      Backoff "a node may still carry out a write of a lost connection" "close the other clients of the volume at the node that the message names, then try again";
    364 WritesUnflushed     Never   "hosts have booted, so writes that were not flushed may be lost" "open the volume again, and write all data since the last flush again";
    365 StoreDataLost       Never   "the object store or file system has lost data, because the only copy was on a node that was given up" "copy out the data that can still be read; then run xsan-cli bucket delete --lost, or xsan-cli fs delete --force";
    366 ObjectLocked        Never   "the version has a legal hold, or a retention that has not ended" "remove the hold, or wait until the retention ends";
    367 BucketFull          Never   "the change does not fit the quota of the bucket" "delete objects, earlier versions or unfinished uploads, or raise it with xsan-cli bucket set --quota";
    368 BucketChanged       Never   "the settings of the bucket have changed during the request" "repeat the request";
    369 WebhookBehind       Never   "too many notifications wait for a webhook of the bucket" "repair its server, or run xsan-cli webhook delete; xsan-cli health shows the cause";

    370 FileSystemNotFound  Never   "no file system has this name" "find it with xsan-cli fs list, or a snapshot with xsan-cli fs snapshot list";
    371 PathNotFound        Never   "no file or directory has this name" "list the directory and correct the name";
    372 PathExists          Never   "the name exists already" "choose another name, or remove the existing one";
    373 NotADirectory       Never   "it is not a directory" "name a directory";
    374 IsADirectory        Never   "it is a directory" "name a file";
    375 DirectoryNotEmpty   Never   "the directory is not empty" "remove its content first";
    376 FileStale           Never   "the file or directory was removed or changed meanwhile" "look its path up again";
    377 QuotaExceeded       Never   "the quota of a directory above it is used up" "remove files there, or raise the quota";
    378 QuotaCrossed        Never   "the two places count towards different quotas" "copy the file instead, and remove the original";
    379 NameTooLong         Never   "a name has more than 255 bytes, or the target of a link more than 4,095" "choose a shorter one";
    380 AttributeNotFound   Never   "the file has no extended attribute with this name" "list its attributes and correct the name";
    381 FileTooLarge        Never   "the file would be larger than 1 PiB" "split the data";
    382 RangeLocked         Backoff "another process has a lock on this part of the file" "wait until that process releases its lock";
    383 FileLimitReached    Never   "the file has as many links, locks or extended attributes as it can" "remove some of them first";
    384 FileSystemMounted   Never   "the file system is mounted" "unmount it on the nodes that the message names; with --force, the programs that use it get errors";
    385 MountFailed         Never   "the file system cannot be mounted" "remove the cause that the message names, then repeat the command";
    386 LinkLoop            Never   "the path leads through more than 40 symbolic links, so they probably form a loop" "show the links with xsan-cli file ls -l, and correct one";
    387 SpecialFile         Never   "it is a device, socket or named pipe, which has no content to copy" "leave it out, or copy it with --archive";
    388 FileSystemReadOnly  Never   "the snapshot of a file system never changes" "copy the files out of it, or use xsan-cli fs snapshot rollback";
    389 FileSnapshotsLeft   Never   "the file system has snapshots" "delete them first, with xsan-cli fs snapshot delete";
    390 FileDenied          Never   "the owner, mode or ACL of the file or a directory above it does not allow it" "show them with xsan-cli file ls -l, and your uid with xsan-cli user list; their owner or an operator can change them";
    391 MapFailed           Never   "this host cannot get the volume as a block device, or cannot give it back" "remove the cause that the message names, then repeat the command";
    392 VolumeReserved      Never   "an NVMe host has a reservation on the volume, so other clients may only read it" "find the host with xsan-cli nvme list; release the reservation there, or end its export";
    393 Standby             Never   "it belongs to a mirror, and this site is not the primary" "use it at the other site, try a copy with xsan-cli mirror test, or fail over with xsan-cli mirror promote";
    394 Mirrored            Never   "a mirror needs it" "take a member out with xsan-cli mirror remove, or delete a point with xsan-cli mirror forget";
    395 MirrorRefused       Never   "the state of the mirror does not allow it" "follow the message; xsan-cli mirror status shows the state of both sites";
    396 PeerAwaited         Backoff "the cluster has just started, and asks the peer whether it has taken over the mirror" "try again; the wait ends with the peer's answer, or after a minute";
    397 TenantFull          Never   "the quota of its prefix is used up" "xsan-cli quota list shows the use; delete or trim data, or let an operator raise the quota with xsan-cli quota set";
    398 NameReused          Never   "another thing has taken the name since the dry run" "close the dialog, look at the new one, and choose the action again";
    399 GuestRefused        Never   "the state of the guest does not allow it" "follow the message; xsan-cli vm info shows the state";
}

impl Code {
    pub const fn number(self) -> u16 {
        self as u16
    }

    /// Returns the code with the number in a field of a message, if this release knows it.
    pub fn from_message(number: u32) -> Option<Self> {
        u16::try_from(number).ok().and_then(Self::from_number)
    }
}

impl fmt::Debug for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.number(), self.name())
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "error {} {}: {}", self.number(), self.name(), self.what())
    }
}

impl Code {
    /// Whether a volume has lost the data of a request for good.
    pub const fn is_loss(self) -> bool {
        matches!(self, Self::FragmentsLost | Self::BlocksLost | Self::PagesLost)
    }
}

/// Returns the content of `docs/errors/README.md`.
pub fn document() -> String {
    let mut page = String::from(
        "# Error numbers\n\nGenerated from `protocol/formats/src/error.rs` by `cargo run -p xsan-protocol --example errors`; a test compares them.\n\n\
         Retry: *never*: the same request fails again. *refresh*: retry with a newer cluster map. *backoff*: retry after a short wait.\n\n\
         | number | name | what happened | what to do | retry |\n| --- | --- | --- | --- | --- |\n",
    );
    for code in Code::ALL {
        let retry = match code.retry() {
            Retry::Never => "never",
            Retry::Refresh => "refresh",
            Retry::Backoff => "backoff",
        };
        page += &format!(
            "| {} | {} | {} | {} | {retry} |\n",
            code.number(),
            code.name(),
            code.what(),
            code.remedy()
        );
    }
    page
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_ascend_and_convert_back_to_codes() {
        for pair in Code::ALL.windows(2) {
            assert!(pair[0].number() < pair[1].number(), "{:?} before {:?}", pair[0], pair[1]);
        }
        for code in Code::ALL {
            assert_eq!(Code::from_number(code.number()), Some(*code));
        }
        assert_eq!(Code::from_number(0), None);
    }

    #[test]
    fn the_generated_page_matches_the_table() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/errors/README.md");
        let written = std::fs::read_to_string(path).expect("docs/errors/README.md is in the repository");
        assert!(written == document(), "run: cargo run -p xsan-protocol --example errors");
    }
}
