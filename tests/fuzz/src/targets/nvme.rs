//! Targets for the bytes of NVMe hosts: PDUs with their commands, and the messages of authentication.

use anyhow::ensure;
use xsan_dataplane::gateway::nvme::auth::Exchange;
use xsan_dataplane::gateway::nvme::wire::{self, Command, Connect, Format, Pdu, Transfer, put};
use xsan_protocol::nvme::{DISCOVERY_NQN, Secret};

use crate::target::{Form, Target, Verdict, no_checksum};

/// The length of an offer with one protocol.
const NEGOTIATE_BYTES: usize = 72;

pub const TARGETS: &[Target] = &[
    Target {
        name: "nvme-pdu",
        description: "the greeting of an NVMe host, and one PDU with its command",
        form: Form::Bytes,
        bytes_max: 2048,
        test_inputs: 20_000,
        seeds: pdu_seeds,
        fix: no_checksum,
        check: check_pdu,
        known_panics: &[],
    },
    Target {
        name: "nvme-auth",
        description: "the offer and the reply of a host in DH-HMAC-CHAP",
        form: Form::Bytes,
        bytes_max: 512,
        test_inputs: 20_000,
        seeds: exchange_seeds,
        fix: no_checksum,
        check: check_exchange,
        known_panics: &[],
    },
];

fn pdu_seeds() -> Vec<Vec<u8>> {
    let seed = |kind: u8, head_bytes: usize, fields: &dyn Fn(&mut [u8])| {
        let (mut greeting, mut pdu) = (vec![0; wire::HEAD_BYTES], vec![0; head_bytes + 1024]);
        (greeting[2], greeting[4]) = (128, 128);
        pdu[..4].copy_from_slice(&[kind, 0, head_bytes as u8, head_bytes as u8]);
        put::<4>(&mut pdu, 4, head_bytes as u64 + 1024);
        fields(&mut pdu);
        [greeting, pdu].concat()
    };
    let connect = |pdu: &mut [u8]| {
        (pdu[8], pdu[12], pdu[47], pdu[52]) = (Command::FABRICS, 1, 1, 31);
        put::<4>(pdu, 40, 1024u32);
        pdu[72 + 256..][..DISCOVERY_NQN.len()].copy_from_slice(DISCOVERY_NQN.as_bytes());
    };
    vec![
        seed(4, wire::COMMAND_HEAD_BYTES, &connect),
        seed(6, wire::HEAD_BYTES, &|pdu| put::<4>(pdu, 16, 1024u32)),
    ]
}

fn check_pdu(bytes: &[u8]) -> anyhow::Result<Verdict> {
    let Some((Ok(format), pdu)) =
        bytes.split_first_chunk().map(|(start, pdu)| (Format::of_greeting(start), pdu))
    else {
        return Ok(Verdict::Refused);
    };
    ensure!(format.data(1, wire::TRANSFER_MAX).len() <= 128, "a padded head is too long");
    let body = match pdu.first_chunk().map(|head| format.decode(head)) {
        None | Some(Err(_)) => return Ok(Verdict::Refused),
        Some(Ok(Pdu::Termination)) => return Ok(Verdict::Accepted),
        Some(Ok(Pdu::Data { body, .. })) => {
            ensure!((1..=wire::TRANSFER_MAX).contains(&body.data_bytes) && body.padding < 256);
            return Ok(Verdict::Accepted);
        }
        Some(Ok(Pdu::Command(body))) => body,
    };
    ensure!(body.data_bytes <= wire::CAPSULE_DATA_MAX && body.padding < 256);
    let Some((command, data)) = pdu[8..].split_first_chunk() else { return Ok(Verdict::Refused) };
    let command = Command(*command);
    ensure!(command.range().is_ok_and(|(_, length)| length > 0) || command.word(11) != 0);
    if let Ok(connect) = Connect::decode(&command, data) {
        ensure!(connect.depth <= wire::QUEUE_DEPTH_MAX && connect.host_nqn.len() < 256);
    }
    let transfer = command.transfer(body.data_bytes);
    match transfer {
        Ok(Transfer::InCapsule(length)) => ensure!(length == body.data_bytes && length > 0),
        Ok(Transfer::FromHost(length) | Transfer::ToHost(length)) => {
            ensure!((1..=wire::TRANSFER_MAX).contains(&length))
        }
        Ok(Transfer::None) | Err(_) => {}
    }
    Ok(Verdict::of(&transfer))
}

fn exchange_seeds() -> Vec<Vec<u8>> {
    let seed = |(hash, hash_bytes): (u8, usize)| {
        let (mut offer, mut reply) = (vec![0; NEGOTIATE_BYTES], vec![0; 16 + 2 * hash_bytes]);
        (offer[7], offer[8], offer[10], offer[11], offer[12]) = (1, 1, 1, 1, hash);
        (reply[0], reply[1], reply[6], reply[8]) = (1, 2, hash_bytes as u8, 1);
        [offer, reply].concat()
    };
    [(1, 32), (2, 48), (3, 64)].map(seed).into()
}

/// An input counts as accepted if it gets a challenge. None knows the secret, so none may be authenticated.
fn check_exchange(bytes: &[u8]) -> anyhow::Result<Verdict> {
    let side = (Secret { key: vec![7; 32], transform: 1 }, "nqn.host".to_owned());
    let mut exchange = Exchange::new(side, (None, "nqn.cluster".to_owned()));
    let (offer, reply) = bytes.split_at(bytes.len().min(NEGOTIATE_BYTES));
    let answers = [offer, reply, &[1, 4]].map(|message| {
        exchange.on_message(message, || 3);
        exchange.next_message()
    });
    ensure!(
        exchange.outcome().is_some_and(|outcome| outcome.is_err()),
        "a host without the secret has not failed"
    );
    Ok(if answers[0][..2] == [1, 1] { Verdict::Accepted } else { Verdict::Refused })
}
