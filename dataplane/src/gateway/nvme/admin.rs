//! The admin queue: its commands, the registers of its controller, and the events that tell the host of changes.
//!
//! Its shard also decides whether the controller is active, and when it ends.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{MapVersion, VolumeId};
use xsan_formats::map::ClusterMap;
use xsan_formats::proto::{NvmeController, NvmeHost, NvmePortal, NvmeTable};

use super::controller::{Controller, End, Namespace};
use super::pages::{self, Shown};
use super::queue::{Data, Queue};
use super::wire::{Command, QUEUE_DEPTH_MAX, Status, number};
use crate::disk::os;

const GET_LOG_PAGE: u8 = 0x02;
const IDENTIFY: u8 = 0x06;
const ABORT: u8 = 0x08;
const SET_FEATURES: u8 = 0x09;
const GET_FEATURES: u8 = 0x0a;
const EVENT_REQUEST: u8 = 0x0c;
const KEEP_ALIVE: u8 = 0x18;
const PROPERTY_SET: u8 = 0;
const PROPERTY_GET: u8 = 4;

/// The register CAP: the depth of queues, 7.5 s to become ready, and the NVM command set.
const CAPABILITIES: u64 = (QUEUE_DEPTH_MAX as u64 - 1) | 1 << 16 | 15 << 24 | 1 << 37;
const CONFIGURATION_AT: u32 = 0x14;
const ENABLED: u32 = 1;
const SHUTDOWN: u32 = 3 << 14;

/// A keep-alive may come this much later than the host has promised.
const KEEP_ALIVE_GRACE: Duration = Duration::from_secs(2);
/// A discovery controller without keep-alives ends after this time.
const DISCOVERY_LIFE_MS: u32 = 120_000;
/// An active controller outlasts a lease by this time, so that an election ends no path.
const NO_LEASE_MAX: Duration = Duration::from_secs(2);
/// Linux waits 5 s for the end of a shutdown.
const SHUTDOWN_WAIT: Duration = Duration::from_secs(4);

/// Linux shuts a path out when another one shows a different size, until it scans that path again. A gateway with a lease
/// lags by less than 2 s. So the event about namespaces is repeated at these times after a growth or an activation.
const RESCANS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(5)];

/// Linux makes a device only for an active path, but os-brick takes the UUID on any path for that device. So a standby lists
/// a new namespace this much later.
const STANDBY_LAG: Duration = Duration::from_secs(1);

/// A kind of change that is reported to the host.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Event {
    /// The bit by which the host asks for it.
    bit: u32,
    information: u8,
    /// The host reads this log page next. Until then it gets no further event of the kind.
    page: u8,
}

const NAMESPACES: Event = Event { bit: pages::NAMESPACE_EVENTS, information: 0, page: 0x04 };
const PATH: Event = Event { bit: pages::PATH_EVENTS, information: 3, page: 0x0c };
const PORTALS: Event = Event { bit: pages::DISCOVERY_EVENTS, information: 0xf0, page: 0x70 };

#[derive(Default)]
pub(super) struct Admin {
    configuration: Cell<u32>,
    keep_alive_ms: Cell<u32>,
    heard_ns: Cell<u64>,
    leased_ns: Cell<u64>,
    /// The versions of the map and of the hosts that `namespaces` and `portals` follow.
    seen: Cell<(MapVersion, u64)>,
    namespaces: RefCell<BTreeMap<u32, Shown>>,
    changed: RefCell<BTreeSet<u32>>,
    /// The namespaces that were just exported, and are not listed yet, and the start of `STANDBY_LAG`.
    withheld: RefCell<BTreeSet<u32>>,
    withheld_ns: Cell<u64>,
    /// The start of `RESCANS`, and those that are still to come.
    rescans: Cell<(u64, &'static [Duration])>,
    portals: RefCell<Vec<NvmePortal>>,
    /// Counts the changes of the path, the namespaces and the portals.
    generation: Cell<u64>,
    /// The commands that wait for an event.
    requests: RefCell<VecDeque<u16>>,
    /// Bits of events: the host wants them, their page has changed, or the host has got one and has not read the page.
    wanted: Cell<u32>,
    due: Cell<u32>,
    told: Cell<u32>,
}

impl Admin {
    pub fn new(keep_alive_ms: u32) -> Self {
        let now_ns = || Cell::new(os::boottime_ns());
        Self {
            keep_alive_ms: Cell::new(keep_alive_ms),
            heard_ns: now_ns(),
            leased_ns: now_ns(),
            ..Self::default()
        }
    }

    fn on_change(&self, event: Event) {
        self.generation.update(|count| count + 1);
        self.due.update(|due| due | event.bit);
    }

    fn on_namespaces_changed(&self, numbers: impl Iterator<Item = u32>) {
        let mut all = self.changed.borrow_mut();
        let room = pages::LIST_MAX + 1 - all.len();
        all.extend(numbers.take(room));
        self.on_change(NAMESPACES);
    }

    fn withhold(&self, numbers: impl Iterator<Item = u32>) {
        for number in numbers {
            self.withheld.borrow_mut().insert(number);
            self.withheld_ns.set(os::boottime_ns());
        }
    }

    fn list_withheld(&self) {
        let withheld = self.withheld.take();
        if !withheld.is_empty() {
            self.on_namespaces_changed(withheld.into_iter());
        }
    }

    fn plan_rescans(&self) {
        self.rescans.set((os::boottime_ns(), &RESCANS));
    }

    fn rescan_if_due(&self, now_ns: u64) {
        if let (since_ns, [next, rest @ ..]) = self.rescans.get()
            && Duration::from_nanos(now_ns.saturating_sub(since_ns)) >= *next
        {
            self.rescans.set((since_ns, rest));
            self.on_namespaces_changed(self.namespaces.borrow().keys().copied());
        }
    }
}

impl Queue {
    fn own(&self) -> &Controller {
        self.controller.get().expect("an admin queue has its controller")
    }

    pub(super) fn review_admin(&self, admin: &Admin, now_ns: u64) {
        let (shared, controller) = (&self.shared, self.own());
        let (table, map) = (shared.table(), shared.volumes.map());
        let age = |since_ns: &Cell<u64>| Duration::from_nanos(now_ns.saturating_sub(since_ns.get()));
        if shared.volumes.has_lease() {
            admin.leased_ns.set(now_ns);
            admin.rescan_if_due(now_ns);
        }
        if controller.is_held.load(SeqCst) {
            admin.heard_ns.set(now_ns);
        }
        let keep_alive_ms = Some(admin.keep_alive_ms.get()).filter(|ms| *ms != 0);
        let keep_alive_ms = keep_alive_ms.or(controller.is_discovery.then_some(DISCOVERY_LIFE_MS));
        if keep_alive_ms
            .is_some_and(|ms| age(&admin.heard_ns) > Duration::from_millis(ms.into()) + KEEP_ALIVE_GRACE)
        {
            return self.end_controller(End::Silent);
        } else if controller.is_active.load(SeqCst) && age(&admin.leased_ns) > NO_LEASE_MAX {
            return self.end_controller(End::NoLease);
        }
        let Some(host) = table.host(controller.host).filter(|host| host.revision == controller.revision)
        else {
            return self.end_controller(End::Cluster);
        };
        if let Some(serial) = controller.serial.get() {
            let own = NvmeController { node: shared.target.node.0, serial: *serial };
            let is_decided =
                shared.target.gateway_in(&table).is_some_and(|gateway| gateway.last_serial >= *serial);
            if is_decided && !host.controllers.contains(&own) {
                return self.end_controller(End::Cluster);
            } else if host.active == Some(own) && host.is_served(&map) && !controller.is_active.load(SeqCst) {
                controller.announced_in.store(map.version.0, SeqCst);
                // Below that level, the cluster records no start. A new controller that serves at once is the best sign.
                let is_first = match map.feature_level >= FeatureLevel::NVME_PATHS {
                    true => host.first == Some(own),
                    false => controller.is_new.load(SeqCst) && controller.is_held.load(SeqCst),
                };
                controller.is_first.store(is_first, SeqCst);
                if is_first && controller.lists_early.load(SeqCst) {
                    controller.namespaces().iter().for_each(|namespace| namespace.state().on_new_device());
                }
                controller.active_ns.get_or_init(|| now_ns);
                admin.list_withheld();
                controller.is_active.store(true, SeqCst);
                admin.on_change(PATH);
                if !host.volumes.is_empty() {
                    admin.plan_rescans();
                }
            }
        }
        if admin.seen.replace((map.version, table.version)) != (map.version, table.version) {
            self.follow(admin, host, &table, &map);
        }
        if !host.is_served(&map) {
            admin.withheld_ns.set(now_ns);
        } else if age(&admin.withheld_ns) >= STANDBY_LAG {
            admin.list_withheld();
        }
        self.send_events(admin);
    }

    /// Brings the namespaces or the portals up to date.
    fn follow(&self, admin: &Admin, host: &NvmeHost, table: &NvmeTable, map: &ClusterMap) {
        let is_first = admin.configuration.get() & ENABLED == 0;
        if self.own().is_discovery {
            let is_for_clients =
                |node: &xsan_formats::map::Node| node.client_addresses.contains(&self.ends[1]);
            let via =
                map.nodes.get(&self.shared.target.node).is_some_and(is_for_clients).then_some(self.ends[1]);
            let portals = table.portals(map, host.id, Some(self.ends[0]), via);
            if admin.portals.replace(portals) != *admin.portals.borrow() && !is_first {
                admin.on_change(PORTALS);
            }
            return;
        }
        let shown = |id: &u32| Shown::of(map.volumes.get(&VolumeId(*id))?, host.id);
        let old = admin.namespaces.replace(host.volumes.iter().filter_map(shown).collect());
        let new = admin.namespaces.borrow();
        if old == *new {
            return;
        }
        self.own().announced_in.store(map.version.0, SeqCst);
        let mut listed = super::controller::lock(&self.own().namespaces);
        listed.retain(|number, _| new.contains_key(number));
        for (number, shown) in new.iter() {
            listed.entry(*number).or_insert_with(|| Namespace::new(shown.volume));
        }
        admin.withheld.borrow_mut().retain(|number| new.contains_key(number));
        if !is_first {
            let is_standby = !self.own().is_active.load(SeqCst);
            admin.withhold(new.keys().copied().filter(|number| is_standby && !old.contains_key(number)));
            let numbers = old.keys().chain(new.keys()).copied();
            admin.on_namespaces_changed(numbers.filter(|number| old.get(number) != new.get(number)));
        }
        if old.iter().any(|(number, old)| new.get(number).is_some_and(|new| new.size_bytes != old.size_bytes))
        {
            admin.plan_rescans();
        }
    }

    pub(super) fn send_events(&self, admin: &Admin) {
        for event in [PATH, NAMESPACES, PORTALS] {
            if admin.wanted.get() & admin.due.get() & !admin.told.get() & event.bit != 0
                && let Some(request) = admin.requests.borrow_mut().pop_front()
            {
                const NOTICE: u8 = 2;
                admin.told.update(|told| told | event.bit);
                let result = u32::from_le_bytes([NOTICE, event.information, event.page, 0]);
                self.complete(None, request, Ok(result.into()), Data::None);
            }
        }
    }

    /// Carries out an admin command, and puts its data into `page`. `None`: it is completed later.
    pub(super) async fn on_admin(
        &self,
        admin: &Admin,
        command: &Command,
        room: usize,
        page: &mut Vec<u8>,
    ) -> Option<Result<u64, Status>> {
        admin.heard_ns.set(os::boottime_ns());
        let mut fill = |content: Result<Vec<u8>, Status>| content.map(|content| *page = content).map(|()| 0);
        Some(match (command.opcode(), command.fabrics_type()) {
            (Command::FABRICS, PROPERTY_GET) => get_property(admin, command.word(11)),
            (Command::FABRICS, PROPERTY_SET) if command.word(11) == CONFIGURATION_AT => {
                self.configure(admin, command.word(12)).await
            }
            (Command::FABRICS, PROPERTY_SET) => Err(Status::INVALID_FIELD),
            (Command::FABRICS, _) => Err(Status::INVALID_OPCODE),
            _ if admin.configuration.get() & ENABLED == 0 => Err(Status::OUT_OF_SEQUENCE),
            (KEEP_ALIVE, _) => Ok(0),
            (IDENTIFY, _) if room != pages::IDENTIFY_BYTES => Err(Status::INVALID_DATA_LENGTH),
            (IDENTIFY, _) => fill(self.identify(admin, command)),
            (GET_LOG_PAGE, _) => fill(self.log_page(admin, command, room)),
            (SET_FEATURES, _) => self.set_feature(admin, command),
            (GET_FEATURES, _) if command.0[40] == 0x81 => fill(Ok(self.own().path.host_id.clone())),
            (GET_FEATURES, _) => self.get_feature(admin, command.0[40]),
            // The result says that the command was not aborted.
            (ABORT, _) => Ok(1),
            (EVENT_REQUEST, _) if admin.requests.borrow().len() >= pages::EVENT_REQUESTS_MAX => {
                Err(Status::TOO_MANY_EVENT_REQUESTS)
            }
            (EVENT_REQUEST, _) => {
                admin.requests.borrow_mut().push_back(command.id());
                self.send_events(admin);
                return None;
            }
            _ => Err(Status::INVALID_OPCODE),
        })
    }

    async fn configure(&self, admin: &Admin, new: u32) -> Result<u64, Status> {
        let (old, controller) = (admin.configuration.get(), self.own());
        if new & SHUTDOWN != 0 {
            let flush_all = async {
                for changed in controller.namespaces().into_iter().filter(|one| one.state().has_changed) {
                    // A volume that was deleted meanwhile needs no flush.
                    _ = self.shared.volumes.flush_volume(changed.volume).await;
                }
            };
            monoio::time::timeout(SHUTDOWN_WAIT, flush_all).await.map_err(|_| Status::INTERNAL)?;
        }
        if new & SHUTDOWN != 0 || old & !new & ENABLED != 0 {
            self.end_controller(End::Host);
        }
        admin.configuration.set(new);
        controller.is_enabled.store(new & ENABLED != 0, SeqCst);
        Ok(0)
    }

    fn identify(&self, admin: &Admin, command: &Command) -> Result<Vec<u8>, Status> {
        let (id, namespaces, controller) = (command.namespace(), admin.namespaces.borrow(), self.own());
        let is_nvm = command.0[47] == 0;
        match command.0[40] {
            1 => Ok(pages::controller(controller, &self.shared.table().subsystem)),
            _ if controller.is_discovery => Err(Status::INVALID_FIELD),
            0 | 3 | 5 if id == 0 || id == u32::MAX => Err(Status::INVALID_NAMESPACE),
            // This node may have missed a growth, and the old size would shrink the device.
            0 if !self.shared.volumes.has_lease() => {
                admin.plan_rescans();
                Err(Status::NOT_READY)
            }
            // A namespace of another host looks like an unused number.
            0 => Ok(namespaces.get(&id).map(pages::namespace).unwrap_or_default()),
            2 if id >= u32::MAX - 1 => Err(Status::INVALID_NAMESPACE),
            2 => {
                if controller.ready_ns.get().is_none() {
                    controller.lists_early.store(true, SeqCst);
                    controller.has_multipath.store(true, SeqCst);
                }
                let later = namespaces.range(id + 1..).map(|(id, _)| *id);
                Ok(pages::list(later.filter(|id| !admin.withheld.borrow().contains(id))))
            }
            3 => namespaces.get(&id).map(pages::identifiers).ok_or(Status::INVALID_NAMESPACE),
            5 if is_nvm => Ok(Vec::new()),
            6 if is_nvm => Ok(pages::command_limits()),
            _ => Err(Status::INVALID_FIELD),
        }
    }

    fn log_page(&self, admin: &Admin, command: &Command, room: usize) -> Result<Vec<u8>, Status> {
        let (id, keeps_event, controller) = (command.0[40], command.word(10) & 1 << 15 != 0, self.own());
        let (length, offset) = (4 * (number::<4>(&command.0, 42) + 1), number::<8>(&command.0, 48));
        if length != room as u64 {
            return Err(Status::INVALID_DATA_LENGTH);
        }
        let mut page = match id {
            0x70 if controller.is_discovery => pages::discovery(
                admin.generation.get(),
                &admin.portals.borrow(),
                &self.shared.table().subsystem,
            ),
            _ if controller.is_discovery => return Err(Status::INVALID_LOG_PAGE),
            // Errors and notifications about reservations are not kept.
            0x01 | 0x80 => vec![0; 64],
            0x02 => pages::health(),
            0x03 => pages::firmware(),
            0x04 => pages::changes(&admin.changed.borrow()),
            0x05 => {
                controller.is_new.fetch_or(controller.ready_ns.get().is_none(), SeqCst);
                pages::effects()
            }
            0x0c => {
                let (namespaces, lists_them) = (admin.namespaces.borrow(), command.0[41] & 1 == 0);
                controller.has_multipath.store(true, SeqCst);
                pages::path(
                    admin.generation.get(),
                    controller.is_active.load(SeqCst),
                    namespaces.keys().copied().filter(|_| lists_them),
                )
            }
            _ => return Err(Status::INVALID_LOG_PAGE),
        };
        if !offset.is_multiple_of(4) || offset > page.len() as u64 {
            return Err(Status::INVALID_FIELD);
        }
        if let Some(event) =
            [NAMESPACES, PATH, PORTALS].into_iter().find(|event| event.page == id && !keeps_event)
        {
            admin.due.update(|due| due & !event.bit);
            admin.told.update(|told| told & !event.bit);
            if event == NAMESPACES {
                admin.changed.take();
            }
        }
        Ok(page.split_off(offset as usize))
    }

    fn get_feature(&self, admin: &Admin, id: u8) -> Result<u64, Status> {
        match id {
            0x0b => Ok(admin.wanted.get().into()),
            0x0f => Ok(admin.keep_alive_ms.get().into()),
            _ if self.own().is_discovery => Err(Status::INVALID_FIELD),
            0x07 => Ok(u64::from(self.shared.target.queues_max - 1) * 0x1_0001),
            // The write cache is on, and reservations outlast a power failure.
            0x06 | 0x83 => Ok(1),
            // Arbitration, power state, temperature, error recovery, atomicity and the mask of notifications.
            0x01 | 0x02 | 0x04 | 0x05 | 0x0a | 0x82 => Ok(0),
            _ => Err(Status::INVALID_FIELD),
        }
    }

    fn set_feature(&self, admin: &Admin, command: &Command) -> Result<u64, Status> {
        let (id, value) = (command.0[40], command.word(11));
        match (id, self.get_feature(admin, id)?) {
            (0x07, count) => return Ok(count),
            (0x0b, _) => admin.wanted.set(value),
            (0x0f, _) => admin.keep_alive_ms.set(value),
            (0x82, _) => {}
            (_, present) if present == u64::from(value) => {}
            _ => return Err(Status::NOT_CHANGEABLE),
        }
        Ok(0)
    }
}

fn get_property(admin: &Admin, at: u32) -> Result<u64, Status> {
    const SHUTDOWN_COMPLETE: u32 = 2 << 2;
    let configuration = admin.configuration.get();
    match at {
        0x00 => Ok(CAPABILITIES),
        0x08 => Ok(pages::VERSION.into()),
        CONFIGURATION_AT => Ok(configuration.into()),
        0x1c => Ok((configuration & ENABLED
            | if configuration & SHUTDOWN != 0 { SHUTDOWN_COMPLETE } else { 0 })
        .into()),
        _ => Err(Status::INVALID_FIELD),
    }
}
