//! DH-HMAC-CHAP: a host proves that it has its secret, and may ask the controller for the same proof.
//!
//! Each queue has an exchange of its own. It uses no Diffie-Hellman group, which only hardens guessable secrets.
//! Knows no socket.
//!
//! Source: NVM Express Base Specification 2.0, "DH-HMAC-CHAP Protocol".

use ring::hmac;
use xsan_formats::nvme::Secret;

use super::wire::{number, put};

const COMMON: u8 = 0;
const CHAP: u8 = 1;
const NEGOTIATE: u8 = 0;
const CHALLENGE: u8 = 1;
const REPLY: u8 = 2;
const SUCCESS_OF_CONTROLLER: u8 = 3;
const SUCCESS_OF_HOST: u8 = 4;
const FAILURE_OF_HOST: u8 = 0xf0;
const FAILURE_OF_CONTROLLER: u8 = 0xf1;
/// The messages of CHAP have a head of this size.
const HEAD_BYTES: usize = 16;

/// Why an exchange has failed. The numbers go to the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    #[error("its secret is wrong")]
    WrongSecret = 1,
    #[error("it does not offer DH-HMAC-CHAP")]
    Protocol = 2,
    #[error("it asks for TLS")]
    SecureChannel = 3,
    #[error("it offers no known hash")]
    Hash = 4,
    #[error("it insists on a Diffie-Hellman group")]
    Group = 5,
    #[error("a message is malformed")]
    Payload = 6,
    #[error("a message came out of turn")]
    Sequence = 7,
    #[error("it asks for a secret of the controller, and was added without --mutual")]
    NotMutual = 0x81,
    #[error("it has refused the controller")]
    Refused = 0x82,
}

enum Step {
    Idle,
    /// The host is about to fetch this message.
    Sends(Vec<u8>, Box<Step>),
    AwaitsReply {
        hash: u8,
    },
    AwaitsSuccess,
    Succeeded,
    Failed(Failure),
}

pub struct Exchange {
    host: (Secret, String),
    controller: (Option<Secret>, String),
    /// The challenge, and behind it its sequence number.
    random: [u8; 68],
    transaction: [u8; 2],
    step: Step,
}

fn algorithm(hash: u8) -> Option<hmac::Algorithm> {
    [hmac::HMAC_SHA256, hmac::HMAC_SHA384, hmac::HMAC_SHA512].get(usize::from(hash).checked_sub(1)?).copied()
}

fn key(secret: &Secret, nqn: &str, hash: hmac::Algorithm) -> hmac::Key {
    let Some(transform) = algorithm(secret.transform) else { return hmac::Key::new(hash, &secret.key) };
    let bound =
        hmac::sign(&hmac::Key::new(transform, &secret.key), format!("{nqn}NVMe-over-Fabrics").as_bytes());
    hmac::Key::new(hash, bound.as_ref())
}

impl Exchange {
    /// Each side has its secret and its NQN.
    pub const fn new(host: (Secret, String), controller: (Option<Secret>, String)) -> Self {
        Self { host, controller, random: [0; 68], transaction: [0; 2], step: Step::Idle }
    }

    /// `None`: it has not ended. After a success, the host may begin another exchange.
    pub const fn outcome(&self) -> Option<Result<(), Failure>> {
        match self.step {
            Step::Succeeded => Some(Ok(())),
            Step::Failed(failure) => Some(Err(failure)),
            _ => None,
        }
    }

    /// Takes a message of the host. A new challenge is made of the numbers that `random` returns.
    pub fn on_message(&mut self, message: &[u8], random: impl Fn() -> u64) {
        let next = match (&self.step, message) {
            (Step::Failed(_), _) => return,
            (_, [COMMON, FAILURE_OF_HOST, ..]) => Ok(Step::Failed(Failure::Refused)),
            (Step::Idle | Step::Succeeded, [COMMON, NEGOTIATE, ..]) => self.negotiate(message, random),
            (&Step::AwaitsReply { hash }, [CHAP, REPLY, ..]) => self.verify(message, hash),
            // A host without a challenge of its own may confirm the success too.
            (Step::AwaitsSuccess | Step::Succeeded, [CHAP, SUCCESS_OF_HOST, ..]) => Ok(Step::Succeeded),
            _ => Err(Failure::Sequence),
        };
        self.step = next.unwrap_or_else(|failure| self.fail(failure));
    }

    /// Returns the message that the host fetches.
    pub fn next_message(&mut self) -> Vec<u8> {
        match std::mem::replace(&mut self.step, Step::Idle) {
            Step::Sends(message, next) => {
                self.step = *next;
                message
            }
            other => {
                self.step =
                    self.fail(if let Step::Failed(failure) = other { failure } else { Failure::Sequence });
                self.next_message()
            }
        }
    }

    fn fail(&self, failure: Failure) -> Step {
        let reason = if failure as u8 > 0x80 { Failure::WrongSecret } else { failure } as u8;
        let [low, high] = self.transaction;
        Step::Sends(
            vec![COMMON, FAILURE_OF_CONTROLLER, 0, 0, low, high, 1, reason],
            Box::new(Step::Failed(failure)),
        )
    }

    fn head(&self, id: u8, hash_bytes: usize) -> Vec<u8> {
        let mut head = vec![CHAP, id, 0, 0, self.transaction[0], self.transaction[1], hash_bytes as u8];
        head.resize(HEAD_BYTES, 0);
        head
    }

    fn negotiate(&mut self, message: &[u8], random: impl Fn() -> u64) -> Result<Step, Failure> {
        let ([_, _, _, _, low, high, channel, count], offers) =
            message.split_first_chunk().ok_or(Failure::Payload)?;
        self.transaction = [*low, *high];
        if *channel != 0 {
            return Err(Failure::SecureChannel);
        }
        let mut offers = offers.as_chunks::<64>().0.iter().take((*count).into());
        let offer = offers.find(|offer| offer[0] == CHAP).ok_or(Failure::Protocol)?;
        let list = |count: u8, at: usize| &offer[at..at + usize::from(count).min(30)];
        let (hash, algorithm) = list(offer[2], 4)
            .iter()
            .find_map(|hash| Some((*hash, algorithm(*hash)?)))
            .ok_or(Failure::Hash)?;
        if !list(offer[3], 34).contains(&0) {
            return Err(Failure::Group);
        }
        self.random.chunks_mut(4).for_each(|part| put::<4>(part, 0, random()));
        // The sequence number 0 has a meaning of its own.
        self.random[64] |= 1;
        let hash_bytes = algorithm.digest_algorithm().output_len();
        let mut challenge = self.head(CHALLENGE, hash_bytes);
        challenge[8] = hash;
        challenge[12..].copy_from_slice(&self.random[64..]);
        challenge.extend(&self.random[..hash_bytes]);
        Ok(Step::Sends(challenge, Box::new(Step::AwaitsReply { hash })))
    }

    /// The bytes that one side signs.
    fn signed(&self, challenge: &[u8], sequence: &[u8], side: &str, [own, other]: [&str; 2]) -> Vec<u8> {
        [
            challenge,
            sequence,
            &self.transaction,
            &[0],
            side.as_bytes(),
            own.as_bytes(),
            &[0],
            other.as_bytes(),
        ]
        .concat()
    }

    fn verify(&self, message: &[u8], hash: u8) -> Result<Step, Failure> {
        let hash = algorithm(hash).expect("`negotiate` has chosen it");
        let bytes = hash.digest_algorithm().output_len();
        let is_valid = message.len() >= HEAD_BYTES + 2 * bytes
            && message[4..6] == self.transaction
            && usize::from(message[6]) == bytes
            && number::<2>(message, 10) == 0;
        if !is_valid {
            return Err(Failure::Payload);
        }
        let (response, challenge) = message[HEAD_BYTES..HEAD_BYTES + 2 * bytes].split_at(bytes);
        let ((secret, host), (own_secret, subsystem)) = (&self.host, &self.controller);
        let signed = self.signed(&self.random[..bytes], &self.random[64..], "HostHost", [host, subsystem]);
        hmac::verify(&key(secret, host, hash), &signed, response).map_err(|_| Failure::WrongSecret)?;
        let mut success = self.head(SUCCESS_OF_CONTROLLER, bytes);
        if message[8] == 0 {
            return Ok(Step::Sends(success, Box::new(Step::Succeeded)));
        }
        let own_secret = own_secret.as_ref().ok_or(Failure::NotMutual)?;
        if challenge == &self.random[..bytes] {
            return Err(Failure::Payload);
        }
        let signed = self.signed(challenge, &message[12..HEAD_BYTES], "Controller", [subsystem, host]);
        success[8] = 1;
        success.extend(hmac::sign(&key(own_secret, subsystem, hash), &signed).as_ref());
        Ok(Step::Sends(success, Box::new(Step::AwaitsSuccess)))
    }
}
