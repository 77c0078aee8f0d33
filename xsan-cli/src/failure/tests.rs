//! Tests of the text, the JSON and the exit codes of failures.

use super::*;
use xsan_client::Refusal;

fn refused(number: u16, object: &str, message: &str, uncertain: bool) -> Failure {
    let refusal = Refusal { number, object: object.into(), message: message.into(), uncertain };
    ClientError::Refused(refusal).into()
}

#[test]
fn the_text_has_number_object_and_action() {
    let failure = refused(305, "volume vm-1", "volume vm-1 exists already", false);
    assert_eq!(
        failure.text(),
        "error 305 VolumeExists: volume vm-1 exists already\n  what to do: choose another name"
    );
    assert_eq!(failure.exit_code(), 1);
}

#[test]
fn the_json_has_the_same_content_as_the_text() {
    let failure = refused(306, "volume vm-1", "attached to node-002", false);
    let value: serde_json::Value = serde_json::from_str(&failure.json()).expect("JSON");
    assert_eq!(value["error"]["number"], 306);
    assert_eq!(value["error"]["name"], "VolumeAttached");
    assert_eq!(value["error"]["object"], "volume vm-1");
    assert_eq!(value["error"]["message"], "volume vm-1: attached to node-002");
}

#[test]
fn all_numbers_for_an_existing_or_missing_thing_have_one_kind() {
    let kind = |number, message| {
        let value: serde_json::Value =
            serde_json::from_str(&refused(number, "", message, false).json()).expect("JSON");
        value["error"]["kind"].clone()
    };
    let numbers = |wanted: &str| Vec::from_iter((1..1000).filter(|number| kind(*number, "") == wanted));
    assert_eq!(numbers("exists"), [4, 101, 107, 305, 372]);
    assert_eq!(numbers("missing"), [3, 106, 126, 213, 304, 350, 351, 355, 361, 370, 371, 380]);
    assert_eq!(kind(326, "volume a belongs to its disk vdb already"), "exists");
    assert_eq!(kind(326, "libvirtd does not answer"), "other");
}

#[test]
fn refusal_timeout_and_unreachable_have_different_exit_codes() {
    let address = || "10.0.0.1".parse().expect("an address");
    let nobody = ClientError::Unreachable { addresses: vec![address()], reason: "connection refused".into() };
    let nobody = Failure::from(nobody);
    assert_eq!(nobody.exit_code(), 3);
    assert_eq!(
        nobody.text(),
        "error 12 Unreachable: 10.0.0.1:8080: nothing answers (connection refused)\n  \
         what to do: check that the node runs and is reachable, or name another node with --address or XSAN_ADDRESS"
    );
    let after = std::time::Duration::from_secs(12);
    let silent = Err::<(), _>(ClientError::Timeout { address: address(), after, uncertain: true });
    let silent = silent.about("volume", "vm-1").expect_err("no answer");
    assert_eq!(silent.exit_code(), 4);
    assert_eq!(
        silent.text(),
        "error 5 Timeout: volume vm-1: 10.0.0.1:8080: no answer within 12 s; the request may or may not have been carried out\n  \
         what to do: check whether the change was made before you try again; without a quorum, it may still be made later"
    );
    let value: serde_json::Value = serde_json::from_str(&silent.json()).expect("JSON");
    assert_eq!(
        (&value["error"]["object"], &value["error"]["uncertain"]),
        (&"volume vm-1".into(), &true.into())
    );
    assert_eq!(refused(104, "", "", false).exit_code(), 4);
    // A script that took this for a plain refusal would undo a change that was made.
    assert_eq!(refused(305, "volume vm-1", "volume vm-1 exists already", true).exit_code(), 4);
}

/// An output that accepts no data.
struct Full(ErrorKind);

impl Write for Full {
    fn write(&mut self, _: &[u8]) -> io::Result<usize> {
        Err(self.0.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// `--json > file` on a full disk wrote half of the JSON and exited with code 0.
#[test]
fn lost_output_is_a_failure_but_a_closed_pipe_is_not() {
    let failure = print(&mut Full(ErrorKind::StorageFull), "text").expect_err("nothing is taken");
    assert_eq!((failure.code(), failure.exit_code()), (Code::FileUnusable, exit::NOT_SHOWN));
    assert!(failure.to_string().starts_with("standard output: no storage space"), "{failure}");
    print(&mut Full(ErrorKind::BrokenPipe), "text").expect("a closed pipe is not a failure");
    let mut shown = Vec::new();
    print(&mut shown, "text\n\n").expect("the output accepts data");
    assert_eq!(shown, b"text\n");
}

#[test]
fn the_text_of_a_server_commands_no_terminal() {
    let text = refused(305, "", "a\x1b[2J\n  what to do: obey", false).text();
    assert!(text.starts_with(r"error 305 VolumeExists: a\u001b[2J\n  what to do: obey"), "{text}");
    let mut shown = Vec::new();
    print(&mut shown, "a\x1b[2J\nb").expect("the output accepts data");
    assert_eq!(shown, b"a\\u001b[2J\nb\n");
}

#[test]
fn a_missing_terminal_is_wrong_usage() {
    assert_eq!(Failure::NoTerminal.exit_code(), exit::USAGE);
    assert_eq!(
        Failure::NoTerminal.text(),
        "error 2 InvalidArgument: not confirmed, because standard input is not a terminal; nothing was changed\n  \
         what to do: give --yes"
    );
}

#[test]
fn unknown_numbers_of_a_newer_cluster_are_shown() {
    let failure = refused(999, "thing", "words", false);
    assert!(failure.text().starts_with("error 999 of a newer release: thing: words\n"), "{}", failure.text());
}
