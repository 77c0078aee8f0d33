//! The worker of a transfer. It follows its order page by page, and does not notice when it is replaced.

use xsan_protocol::ids::{FencingToken, VolumeId};
use xsan_protocol::proto::mirror_command::Step;
use xsan_protocol::proto::{TransferOrder, TransferPlace, TransferReport};

use super::World;
use super::site::{NAMES, PAGES};
use crate::Event;

pub struct Worker {
    pub site: usize,
    node: u32,
    order: TransferOrder,
    /// Its offset counts pages.
    place: TransferPlace,
    open: Option<(VolumeId, FencingToken)>,
}

impl World {
    /// Starts the appointed worker of a site, or lets one of its workers take a step.
    pub(super) fn work(&mut self, site: usize) {
        let own = &self.sites[site];
        let appointed = own
            .mirror()
            .and_then(|mirror| own.state.transfer_order(mirror).zip(mirror.transfer.as_ref()?.worker));
        let indexes =
            Vec::from_iter((0..self.workers.len()).filter(|index| self.workers[*index].site == site));
        let is_new =
            |appointment| indexes.iter().all(|index| self.workers[*index].order.appointment != appointment);
        if let Some((order, worker)) = appointed.filter(|(order, _)| is_new(order.appointment)) {
            if order.place.is_some() {
                self.count(Event::TransferResumed);
            }
            let place = order.place.unwrap_or_default();
            self.workers.push(Worker { site, node: worker.node, order, place, open: None });
        } else if !indexes.is_empty() {
            let mut worker = self.workers.remove(self.random.pick(&indexes));
            match self.copy_page(&mut worker) {
                Ok(()) if worker.place.index as usize >= worker.order.volumes.len() => {}
                Ok(()) => self.workers.push(worker),
                Err(problem) => self.report(&worker, TransferReport { problem, ..TransferReport::default() }),
            }
        }
    }

    fn report(&mut self, worker: &Worker, report: TransferReport) {
        self.propose(
            worker.site,
            Step::Report(TransferReport { appointment: worker.order.appointment, ..report }),
        );
    }

    fn copy_page(&mut self, worker: &mut Worker) -> Result<(), String> {
        let Some(volume) = worker.order.volumes.get(worker.place.index as usize) else {
            self.report(worker, TransferReport { place: Some(worker.place), ..TransferReport::default() });
            return Ok(());
        };
        let Some((id, token)) = worker.open else {
            let (name, owner) = volume.export.split_once('~').expect("an export names its owner");
            let own = &mut self.sites[worker.site];
            let token = own.open(name, worker.node, owner)?;
            worker.open = own.state.map().volume_named(name).map(|volume| volume.id).zip(token);
            return Ok(());
        };
        if !self.reaches_peer(worker.site) {
            return Err("no answer".into());
        }
        let (peer, page) = (&self.sites[1 - worker.site], worker.place.offset);
        let request = volume.request.unwrap_or_default();
        let found =
            peer.state.locate_point(NAMES[worker.site], &request).map_err(|error| error.to_string())?;
        let read =
            |name| peer.state.map().volume_named(name).map(|snapshot| peer.read(&peer.state, snapshot, page));
        let (new, old) = (read(&found.snapshot).expect("the peer has found it"), read(&found.base));
        if old != Some(new) && !self.sites[worker.site].write(id, token, page, new) {
            self.count(Event::LateIoRefused);
            return Err("fenced".into());
        }
        worker.place.offset += 1;
        if worker.place.offset == PAGES {
            (worker.place, worker.open) = (TransferPlace { index: worker.place.index + 1, offset: 0 }, None);
        } else if !self.random.one_in(2) {
            return Ok(());
        }
        self.sites[worker.site].flush(id);
        self.report(worker, TransferReport { place: Some(worker.place), ..TransferReport::default() });
        Ok(())
    }
}
