//! The commands about reservations. The cluster state has the rules: a request travels in the report of the process.
//!
//! A change is answered when the map shows its outcome, and every primary refuses the hosts that it has shut out.

use std::sync::atomic::Ordering::SeqCst;

use xsan_formats::nvme::Use;
use xsan_formats::proto::NvmeReservationRequest;
use xsan_formats::proto::nvme_export::Outcome;
use xsan_formats::proto::nvme_reservation_request::Action;

use super::io::{MAP_CHECKED, Path, Stop, Used};
use super::queue::{Data, Queue};
use super::wire::{Command, Status, number, put};

const REGISTER: u8 = 0x0d;
const REPORT: u8 = 0x0e;
const ACQUIRE: u8 = 0x11;
const RELEASE: u8 = 0x15;
pub(super) const OPCODES: [u8; 4] = [REGISTER, REPORT, ACQUIRE, RELEASE];
/// The head of a report, and each of its entries.
const ENTRY_BYTES: usize = 64;

fn decode(command: &Command, data: &[u8]) -> Result<NvmeReservationRequest, Status> {
    let action = match (command.opcode(), command.0[40] & 7) {
        (REGISTER, 0) => Action::Register,
        (REGISTER, 1) => Action::Unregister,
        (REGISTER, 2) => Action::Replace,
        (ACQUIRE, 0) => Action::Acquire,
        // Every preemption aborts the commands of the other hosts.
        (ACQUIRE, 1 | 2) => Action::Preempt,
        (RELEASE, 0) => Action::Release,
        (RELEASE, 1) => Action::Clear,
        _ => return Err(Status::INVALID_FIELD),
    };
    let (ignores_key, has_other_key) = (command.0[40] & 8 != 0, command.opcode() != RELEASE);
    if data.len() < if has_other_key { 16 } else { 8 } {
        return Err(Status::INVALID_DATA_LENGTH);
    } else if ignores_key && command.opcode() != REGISTER {
        return Err(Status::INVALID_FIELD);
    }
    Ok(NvmeReservationRequest {
        action: action.into(),
        key: number::<8>(data, 0),
        other_key: if has_other_key { number::<8>(data, 8) } else { 0 },
        ignores_key,
        kind: command.0[41].into(),
        ..NvmeReservationRequest::default()
    })
}

impl Queue {
    pub(super) async fn change_reservation(
        &self,
        used: &Used,
        path: Path,
        command: &Command,
        data: &[u8],
    ) -> Result<(), Stop> {
        let request = decode(command, data)?;
        if path.is_read_only {
            // Otherwise a host that may only read could shut the writers out.
            return Err(Status::WRITE_PROTECTED.into());
        }
        self.ask_cluster(used, request).await
    }

    /// Makes the source of a migration read-only. Returns once no write of the source can land.
    pub(super) async fn end_migration(&self, used: &Used) -> Result<(), Stop> {
        if used.namespace.state().reservation.is_some() {
            // Another write has asked already.
            monoio::time::sleep(MAP_CHECKED).await;
            return Ok(());
        }
        let request = NvmeReservationRequest { action: Action::EndMigration.into(), ..Default::default() };
        self.ask_cluster(used, request).await
    }

    async fn ask_cluster(&self, used: &Used, mut request: NvmeReservationRequest) -> Result<(), Stop> {
        let controller = self.of_io();
        request.volume = used.volume.0;
        (request.serial, request.host_id) =
            (*controller.serial.get().expect("it is active"), controller.path.host_id.clone());
        // An export shows one outcome, so the requests of a controller take turns.
        let number = loop {
            if let slot @ None = &mut used.namespace.state().reservation {
                request.number = controller.last_request.fetch_add(1, SeqCst) + 1;
                break slot.insert(request).number;
            }
            monoio::time::sleep(MAP_CHECKED).await;
            self.path(used, Use::Nothing).await?;
        };
        (self.shared.report_now)();
        let outcome = self.outcome(used, number).await;
        used.namespace.state().reservation = None;
        match outcome? {
            Outcome::Done => Ok(()),
            Outcome::Conflict => Err(Status::RESERVATION_CONFLICT.into()),
            Outcome::Invalid => Err(Status::INVALID_FIELD.into()),
        }
    }

    async fn outcome(&self, used: &Used, number: u64) -> Result<Outcome, Stop> {
        loop {
            monoio::time::sleep(MAP_CHECKED).await;
            self.path(used, Use::Nothing).await?;
            let map = self.shared.volumes.map();
            let namespace = map.volumes.get(&used.volume).and_then(|volume| volume.nvme.as_ref());
            let export = namespace
                .filter(|one| one.fenced_in <= map.nvme_known.0)
                .and_then(|one| one.export(self.of_io().host));
            if let Some(export) = export.filter(|export| export.last_request == number) {
                return Ok(export.outcome());
            }
        }
    }

    pub(super) fn report_reservation(
        &self,
        used: &Used,
        command: &Command,
        room: usize,
    ) -> Result<Data, Stop> {
        if command.opcode() != REPORT || room as u64 != 4 * (u64::from(command.word(10)) + 1) {
            return Err(Status::INVALID_DATA_LENGTH.into());
        } else if command.word(11) & 1 == 0 {
            return Err(Status::SHORT_HOST_IDENTIFIERS.into());
        }
        let map = self.shared.volumes.map();
        let namespace = map.volumes.get(&used.volume).and_then(|volume| volume.nvme.as_ref());
        let namespace = namespace.ok_or(Status::INVALID_NAMESPACE)?;
        let mut page = vec![0; ENTRY_BYTES * (1 + namespace.registrants.len())];
        put::<4>(&mut page, 0, namespace.generation);
        page[4] = namespace.reservation as u8;
        put::<2>(&mut page, 5, namespace.registrants.len() as u64);
        page[9] = 1; // It outlasts a power failure.
        for (entry, registrant) in page.chunks_mut(ENTRY_BYTES).skip(1).zip(&namespace.registrants) {
            put::<2>(entry, 0, u16::MAX); // A registration belongs to no single controller.
            entry[2] = namespace.is_held_by(registrant.host).into();
            put::<8>(entry, 8, registrant.key);
            entry[16..32].iter_mut().zip(&registrant.host_id).for_each(|(to, from)| *to = *from);
        }
        Ok(Data::Page(page, room))
    }
}
