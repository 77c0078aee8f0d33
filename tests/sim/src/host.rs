//! A simulated host: its clock, its devices, its control process and its data process.

use std::collections::BTreeMap;
use std::sync::Arc;

use xsan_control_core::lease::holder::Holder;
use xsan_control_core::state::ClusterState;
use xsan_control_core::time::BootTime;
use xsan_dataplane::disk::buffers::BufferPool;
use xsan_dataplane::io::{Device, DeviceRole, DiskAction};
use xsan_dataplane::replication::{Driver, Replication};
use xsan_dataplane::store::{FormatParameters, Options, Recovered, Store, StoreMemory, change_superblock};
use xsan_dataplane::testing::{Random, SimDevice};
use xsan_formats::disk::superblock::Extent;
use xsan_formats::ids::{BootId, Incarnation, NodeId, ShardIndex, StoreId};
use xsan_formats::map::{self, DamagedStore, DataProcess};

use crate::check::holdings::Holdings;
use crate::links::Links;
use crate::memory::Memory;
use crate::plan::{BlackoutAt, MS, Plan, SECOND};
use crate::process::{Input, Process};
use crate::world::{Event, TICK, World};

const JOURNAL_BYTES: u64 = 16 << 20;
const READ_CACHE_BYTES: u64 = 1 << 20;
/// A slow device takes this many times longer for each operation.
pub const SLOW_FACTOR: u64 = 100;
/// A device hangs if it works on one operation for longer than this.
const HANGS_AFTER: u64 = 500 * MS;

pub struct Host {
    pub node: NodeId,
    pub powered: bool,
    /// The host tells the cluster of no store.
    is_witness: bool,
    pub boot: BootId,
    /// CLOCK_BOOTTIME of the host at `booted_at`.
    pub clock_base: u64,
    /// Virtual time of the last boot.
    pub booted_at: u64,
    /// How much faster the host's clock runs than virtual time.
    pub drift_ppm: i64,
    pub store: StoreId,
    /// Whether the simulator has damaged the store's data in this run.
    pub damage_allowed: bool,
    /// Whether the simulator has made a device fail in this run.
    pub failure_allowed: bool,
    /// The generation of the data process in which a flush failed.
    /// A paused process may not have received that failure yet.
    pub flush_failed_in: Option<u64>,
    /// Damaged pages that earlier incarnations of the data process found.
    pub checksum_errors: u64,
    /// Whether the store failed in the current incarnation of the data process.
    pub failed: bool,
    /// Whether the store failed in an earlier incarnation and the cluster does not know that yet.
    pub failed_before: bool,
    /// Whether the host never runs again. It was removed from the cluster, or lost with all its data.
    pub retired: bool,
    /// Whether the host was lost with all its data.
    pub is_lost: bool,
    /// The kind of device that the host reports.
    media: &'static str,
    /// The stubs and fragments that the store had when it was last open.
    pub holdings: Holdings,
    /// Until this time, requests to this host as a keeper fail at once.
    pub keeper_muted_until: u64,
    /// Whether the leader excludes the host from placement.
    pub out: bool,
    /// The host's store, if it lost records.
    pub damaged_stores: Vec<DamagedStore>,
    pub capacity: SimDevice,
    pub cache: Option<SimDevice>,
    read_cache: SimDevice,
    /// Device operations in flight, by number.
    pub in_flight: BTreeMap<u64, InFlight>,
    /// Until this time the capacity device is slower by `SLOW_FACTOR`.
    pub slow_until: u64,
    /// Until this time the devices complete no read, and perhaps nothing else either.
    pub hangs_until: u64,
    pub hangs_only_reads: bool,
    /// Whether the cache device is also slow during that time.
    pub slow_cache: bool,
    /// A device whose next flush fails and loses the unflushed writes.
    /// The flush fails only at a moment when the cluster can tolerate that loss.
    pub flush_to_fail: Option<DeviceRole>,
    /// Until this time the other nodes report this host as slow, even if it is not.
    pub reported_slow_until: u64,
    pub control: Control,
    /// Buffer pool of the data process.
    pub pool: &'static BufferPool,
    pub payloads: &'static BufferPool,
    loads: &'static BufferPool,
    /// The data process; `None` while it is down.
    pub process: Option<Process>,
    /// Grows with each start and each end of the data process. Events of an older generation have no effect.
    pub generation: u64,
    /// The data process is paused by SIGSTOP until this time.
    pub data_paused_until: u64,
    /// The control process is paused by SIGSTOP until this time.
    pub control_paused_until: u64,
    /// New states of the cluster reach the host only after this time. Heartbeats are not delayed.
    pub maps_late_until: u64,
}

/// A device operation in flight.
pub struct InFlight {
    pub action: DiskAction,
    /// The device's write position when a flush was submitted. The flush covers the writes before it.
    pub mark: u64,
    /// When the operation was submitted.
    pub since: u64,
}

/// The control process of a host.
pub struct Control {
    pub alive: bool,
    /// Grows with each start and each end of the control process.
    pub generation: u64,
    /// The link to the host's data process.
    pub link: Holder,
    pub links: Links,
    /// The newest state of the cluster that this host has received.
    pub known: Arc<ClusterState>,
}

/// The capacity device of a host, and its cache device.
fn new_devices(index: usize, plan: &Plan) -> (SimDevice, Option<SimDevice>) {
    let device = |bytes| {
        SimDevice::new(bytes).encrypted_if(plan.packs() && (plan.seed / 7 + index as u64).is_multiple_of(2))
    };
    (device(plan.device_bytes), plan.cached.then(|| device(JOURNAL_BYTES + (1 << 20))))
}

impl Host {
    pub fn new(index: usize, plan: &Plan, memory: &Memory, random: &mut Random) -> Self {
        let (capacity, cache) = new_devices(index, plan);
        let drift = random.below(2 * plan.drift_ppm + 1) as i64 - plan.drift_ppm as i64;
        Self {
            node: NodeId(index as u32 + 1),
            powered: true,
            is_witness: index + 1 == plan.nodes && plan.lasting.is_some_and(|lasting| lasting.has_witness),
            boot: BootId(index as u64 + 1),
            clock_base: random.below(1000 * SECOND),
            booted_at: 0,
            drift_ppm: drift,
            store: StoreId(0),
            failed: false,
            failed_before: false,
            retired: false,
            is_lost: false,
            media: if plan.cold.is_some_and(|cold| cold.is_tiered) && index % 2 == 1 { "hdd" } else { "ssd" },
            holdings: Holdings::default(),
            keeper_muted_until: 0,
            out: false,
            damaged_stores: Vec::new(),
            damage_allowed: false,
            failure_allowed: false,
            flush_failed_in: None,
            checksum_errors: 0,
            capacity,
            cache,
            read_cache: SimDevice::new(READ_CACHE_BYTES),
            in_flight: BTreeMap::new(),
            slow_until: 0,
            hangs_until: 0,
            hangs_only_reads: false,
            flush_to_fail: None,
            slow_cache: false,
            reported_slow_until: 0,
            maps_late_until: 0,
            control: Control {
                alive: false,
                generation: 0,
                link: Default::default(),
                links: Links::new(NodeId(index as u32 + 1)),
                known: Arc::default(),
            },
            pool: memory.pools[index],
            payloads: memory.payloads[index],
            loads: memory.loads[index],
            process: None,
            generation: 0,
            data_paused_until: 0,
            control_paused_until: 0,
        }
    }

    /// The host's CLOCK_BOOTTIME at virtual time `now`.
    pub fn clock(&self, now: u64) -> BootTime {
        let since = (now - self.booted_at) as i128;
        let drift = since * i128::from(self.drift_ppm) / 1_000_000;
        BootTime(self.clock_base + (since + drift) as u64)
    }

    pub fn device(&self, role: DeviceRole) -> &SimDevice {
        match role {
            DeviceRole::Capacity => &self.capacity,
            DeviceRole::Cache => self.cache.as_ref().expect("the store was opened with it"),
            DeviceRole::ReadCache => &self.read_cache,
        }
    }

    pub fn devices(&self) -> impl Iterator<Item = &SimDevice> {
        [&self.capacity].into_iter().chain(&self.cache)
    }

    pub fn journal_device(&self) -> &SimDevice {
        self.cache.as_ref().unwrap_or(&self.capacity)
    }

    /// The number of page writes to the journal's device that no power loss can take back.
    pub fn flushed_mark(&self) -> u64 {
        self.journal_device().mark() - self.journal_device().unflushed() as u64
    }

    /// Gives the store the format that it asks for, as the thread of the devices does. The next tick retries a failure.
    pub fn maybe_extend(&self, store: &mut Store) {
        if let Some(format) = store.wanted_format()
            && change_superblock(&self.capacity, self.pool, |superblock| superblock.format = format).is_ok()
        {
            store.on_format(format);
        }
    }

    /// The hello of the data process, if it runs.
    pub fn hello(&self) -> Option<(DataProcess, Vec<DamagedStore>)> {
        let process = self.process.as_ref()?;
        let describe = |store: &Store| map::Store {
            id: self.store,
            capacity_bytes: store.status().capacity_bytes,
            shard: ShardIndex(0),
            device: "sim".to_owned(),
            media: self.media.to_owned(),
            failed: store.status().failed,
            failed_before: self.failed_before,
            ..map::Store::default()
        };
        let data = DataProcess {
            incarnation: process.incarnation,
            boot_id: self.boot,
            shard_ports: vec![9100],
            nbd_port: 10809,
            stores: process
                .driver
                .stores()
                .filter(|_| !process.opens_store && !self.is_witness)
                .map(describe)
                .collect(),
            opens_stores: process.opens_store,
        };
        Some((data, if process.opens_store { Vec::new() } else { self.damaged_stores.clone() }))
    }

    /// Whether a device works on one operation for longer than a busy device needs.
    pub fn device_hangs(&self, now: u64) -> bool {
        self.in_flight.values().any(|operation| now >= operation.since + HANGS_AFTER)
    }

    /// Whether the control process is running and not paused.
    pub fn control_runs(&self, now: u64) -> bool {
        self.powered && self.control.alive && self.control_paused_until <= now
    }
}

impl World {
    /// Submits an operation to the host's device.
    pub fn submit(&mut self, host: usize, action: DiskAction) {
        self.next_operation += 1;
        let number = self.next_operation;
        let mean = self.plan.device_ns;
        let factor = if action.device() == DeviceRole::Capacity { self.plan.capacity_factor } else { 1 };
        let mut wait = (mean / 2 + self.random.below(mean)) * factor;
        if self.random.one_in(300) {
            wait += self.random.below(30 * MS);
        }
        let this = &mut self.hosts[host];
        if this.slow_until > self.now && (this.slow_cache || action.device() == DeviceRole::Capacity) {
            wait *= SLOW_FACTOR;
        }
        if !this.hangs_only_reads || matches!(action, DiskAction::Read { .. }) {
            wait += this.hangs_until.saturating_sub(self.now);
        }
        let mark = match &action {
            DiskAction::Flush { device, .. } => this.device(*device).mark(),
            DiskAction::Read { .. } | DiskAction::Write { .. } | DiskAction::Discard { .. } => 0,
        };
        this.in_flight.insert(number, InFlight { action, mark, since: self.now });
        let generation = this.generation;
        self.after(wait, Event::Disk { host, generation, number });
    }

    pub fn on_disk(&mut self, host: usize, generation: u64, number: u64) {
        let this = &mut self.hosts[host];
        if this.generation != generation {
            return;
        }
        let Some(InFlight { action, mark, .. }) = this.in_flight.remove(&number) else { return };
        let role = action.device();
        if matches!(action, DiskAction::Flush { .. }) && self.flush_may_fail(host, role) {
            self.log(|| format!("host {host}: one flush fails ({role:?})"));
            self.count("single flush failed");
            self.hosts[host].flush_to_fail = None;
            self.hosts[host].failure_allowed = true;
            self.hosts[host].flush_failed_in = Some(generation);
            self.hosts[host].device(role).fail_next_flush();
        }
        let device = self.hosts[host].device(role).clone();
        if let DiskAction::Read { device: DeviceRole::ReadCache, offset, .. } = action
            && self.random.one_in(8)
        {
            self.count("copy in the read cache damaged");
            device.flip_bit(offset, self.random.next());
        }
        let completion = device.carry_out(action, mark);
        let (lost, misdirected) = device.take_wrong_writes();
        (0..lost).for_each(|_| self.count("write lost by a device"));
        (0..misdirected).for_each(|_| self.count("write misdirected by a device"));
        self.input(host, Input::Disk(completion));
    }

    pub fn format(&mut self, host: usize) {
        let store = self.new_store_id();
        let this = &mut self.hosts[host];
        this.store = store;
        if self.plan.write_through >> host & 1 == 1 {
            this.journal_device().remove_cache();
        }
        let parameters = FormatParameters {
            node: this.node,
            store,
            journal_bytes: Some(JOURNAL_BYTES),
            is_extended: self.plan.packs(),
            ..FormatParameters::default()
        };
        let cache = this.cache.as_ref().map(|device| device as &dyn Device);
        Store::format(&this.capacity, cache, &parameters, this.pool).expect("the devices are large enough");
    }

    /// Opens the store of a host, and notes its damage.
    pub fn open_store(&mut self, host: usize) -> (Store, Recovered) {
        let this = &self.hosts[host];
        let (packs, checksum_bytes) = (self.plan.packs(), self.plan.checksum_bytes(host));
        let options = Options {
            now_ns: this.clock(self.now).0,
            cycle_pages: self.plan.cycle_pages(host),
            payloads: self.plan.keeps_payloads().then_some(this.payloads),
            is_rotational: packs && host.is_multiple_of(2),
            discards: packs && host % 2 == 1,
            loads: packs.then_some(this.loads),
            pack_after_ns: self.plan.pack_after_ns(),
            idle_after_ns: self.plan.cold.map_or(Options::default().idle_after_ns, |cold| cold.idle_after_ns),
            memory: checksum_bytes.map(|bytes| StoreMemory::new(bytes, u64::MAX)),
            scanned_slots_max: if checksum_bytes.is_some() { 0 } else { u32::MAX },
            ..Options::default()
        };
        let cache = this.cache.as_ref().map(|device| device as &dyn Device);
        let (mut store, recovered) = match Store::open(&this.capacity, cache, this.pool, options) {
            Ok(opened) => opened,
            Err(error) if this.damage_allowed => {
                // The operator replaces the devices.
                self.log(|| format!("host {host}: the store does not open ({error}) and is replaced"));
                self.count("store replaced");
                self.replace_devices(host);
                return self.open_store(host);
            }
            Err(error) => panic!("host {host}: an undamaged store does not open: {error}"),
        };
        store.set_read_cache(Extent { offset: 0, bytes: if packs { READ_CACHE_BYTES } else { 0 } });
        let (is_damaged, lost_end) = (recovered.damaged, recovered.lost_end);
        if recovered.has_used_summary {
            self.count("store opened from its summary");
        }
        if is_damaged {
            self.count("store found damaged");
        }
        let this = &mut self.hosts[host];
        let intact_groups = recovered.intact_groups();
        assert!(!is_damaged || this.damage_allowed, "host {host}: an undamaged store reports damage");
        let damaged = DamagedStore { store: this.store, intact_groups };
        this.damaged_stores = is_damaged.then_some(damaged).into_iter().collect();
        this.failed_before |= std::mem::take(&mut this.failed) | lost_end;
        (store, recovered)
    }

    /// Starts the data process of a host: opens its store and connects it to the control process.
    pub fn start_data(&mut self, host: usize) {
        assert!(self.hosts[host].process.is_none() && self.hosts[host].powered);
        let (store, recovered) = self.open_store(host);
        self.next_incarnation += 1;
        let (incarnation, is_damaged) = (Incarnation(self.next_incarnation), recovered.damaged);
        let this = &mut self.hosts[host];
        this.generation += 1;
        let (node, generation) = (this.node, this.generation);
        let replication = Replication::new(node, incarnation, ShardIndex(0), this.pool);
        let mut driver = Driver::new(replication);
        driver.add_store(store, recovered);
        let process = this.process.insert(Process::new(incarnation, driver));
        if self.plan.opens_stores_slowly() {
            process.opens_store = true;
            let longest = if self.random.one_in(4) { 4 * SECOND } else { 300 * MS };
            let wait = self.random.below(longest);
            self.after(wait, Event::StoreOpen { host, generation });
        }
        self.log(|| format!("host {host}: data process {incarnation} starts (store damaged: {is_damaged})"));
        self.hosts[host].holdings.replicas.clear();
        self.watch_store(host, true);
        self.after(TICK, Event::Tick { host, generation });
        self.after(1, Event::LinkUp { host, generation });
    }

    /// The data process has opened or closed its store, and sends a further hello.
    pub fn on_store_open(&mut self, host: usize, generation: u64) {
        let this = &mut self.hosts[host];
        let Some(process) = this.process.as_mut().filter(|_| this.generation == generation) else { return };
        process.opens_store = false;
        let (data, damaged) = this.hello().expect("the process runs");
        this.control.link.on_stores_open(data, damaged);
        self.log(|| format!("host {host}: the process registers its stores"));
        self.after(1, Event::Register { host, generation });
    }

    pub fn replace_devices(&mut self, host: usize) {
        let this = &mut self.hosts[host];
        (this.capacity, this.cache) = new_devices(host, &self.plan);
        (this.failed, this.failed_before) = (false, false);
        this.holdings = Holdings::default();
        self.format(host);
    }

    /// Kills the data process. A device write in flight may end in part.
    pub fn kill_data(&mut self, host: usize) {
        let Some(process) = self.hosts[host].process.take() else { return };
        let incarnation = process.incarnation;
        self.log(|| format!("host {host}: data process {incarnation} is killed"));
        self.hosts[host].checksum_errors += process.checksum_errors();
        if process.driver.stores().any(|store| store.status().saved_bytes > 0) {
            self.count("store with packed units stopped");
        }
        self.count_cold_work(&process);
        drop(process);
        let in_flight = std::mem::take(&mut self.hosts[host].in_flight);
        for InFlight { action, .. } in in_flight.into_values() {
            self.hosts[host].device(action.device()).clone().tear(&action, &mut self.random);
        }
        self.hosts[host].generation += 1;
        self.hosts[host].data_paused_until = 0;
        self.drop_connections(host);
        self.fail_operations(host);
        let noticed = self.random.below(20 * MS);
        self.after(noticed, Event::Death { host, incarnation });
    }

    pub fn kill_control(&mut self, host: usize) {
        let control = &mut self.hosts[host].control;
        if std::mem::replace(&mut control.alive, false) {
            control.generation += 1;
            self.hosts[host].control_paused_until = 0;
            self.log(|| format!("host {host}: control process is killed"));
        }
    }

    /// The supervisor restarts the processes that are down, after `wait`.
    pub fn restart(&mut self, host: usize, wait: u64) {
        let this = &self.hosts[host];
        if this.retired {
            return;
        }
        let (generation, control_generation) = (this.generation, this.control.generation);
        if this.process.is_none() {
            self.after(wait, Event::StartData { host, generation });
        }
        if !self.hosts[host].control.alive {
            self.after(wait / 2, Event::StartControl { host, generation: control_generation });
        }
    }

    pub fn power_off(&mut self, host: usize) {
        self.kill_data(host);
        self.kill_control(host);
        self.log(|| format!("host {host}: loses power"));
        let this = &mut self.hosts[host];
        this.powered = false;
        this.boot.0 += 1_000;
        this.devices().for_each(|device| device.lose_power(&mut self.random));
    }

    pub fn power_on(&mut self, host: usize) {
        let this = &mut self.hosts[host];
        if this.retired {
            return;
        }
        if std::mem::replace(&mut this.powered, true) {
            return;
        }
        this.booted_at = self.now;
        this.clock_base = self.random.below(1000 * SECOND);
        self.log(|| format!("host {host}: power returns"));
        self.restart(host, 50 * MS);
    }

    /// Takes all hosts down at once: they lose power, or all their processes are killed.
    /// A power loss may lose unflushed writes, but no flushed ones.
    pub fn blackout(&mut self) {
        let always = self.plan.blackout_at == BlackoutAt::SoleMember;
        let power = self.plan.weights.damage == 0
            && (always || self.random.chance(60))
            && !self.awaits_wiped_member();
        self.log(|| format!("all hosts {}", if power { "lose power" } else { "are killed" }));
        self.count(if power { "power of all hosts lost" } else { "all hosts killed" });
        for host in 0..self.hosts.len() {
            if power {
                self.power_off(host);
            } else {
                self.kill_data(host);
                self.kill_control(host);
            }
        }
        if power {
            self.ledger.blackout();
            // The clone may have lost writes that the ledger of the volume does not know.
            self.workload.clone = None;
            self.acknowledged.clear();
        }
        // One host may stay down for so long that the others continue without it.
        let late = if self.random.one_in(4) { self.random.index(self.hosts.len()) } else { usize::MAX };
        // A host without a volatile cache has all writes. Only its absence shows whether the others were flushed.
        let late = match self.plan.write_through {
            0 | u8::MAX => late,
            some => some.trailing_zeros() as usize,
        };
        for host in 0..self.hosts.len() {
            let wait = self.random.below(3 * SECOND) + if host == late { 15 * SECOND } else { 0 };
            let boot = self.hosts[host].boot;
            if power {
                self.after(wait, Event::PowerOn { host, boot });
            } else {
                self.restart(host, wait);
            }
        }
    }
}
