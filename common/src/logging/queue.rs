//! Bounded queue of log lines, with one writer thread.

use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::thread;
use std::time::Duration;

use crate::logging::output;

enum Message {
    Line(Vec<u8>),
    Reopen,
    /// Asks for a reply when all earlier lines are written.
    Flush(SyncSender<()>),
}

/// The destination of log lines.
pub(super) trait Sink: Write + Send {
    /// Opens the file again, because another program may have renamed it.
    fn reopen(&mut self) {}
}

impl Sink for io::Stderr {}

/// Sends lines to the writer thread. `tracing_subscriber` uses `&Queue` as the writer of each event.
pub(super) struct Queue {
    sender: SyncSender<Message>,
    dropped: &'static AtomicU64,
}

impl Queue {
    /// Starts the writer thread, which runs until the process ends.
    pub(super) fn start(sink: Box<dyn Sink>, lines_max: usize) -> io::Result<Self> {
        let (sender, receiver) = sync_channel(lines_max);
        let dropped: &'static AtomicU64 = Box::leak(Box::new(AtomicU64::new(0)));
        thread::Builder::new().name("log".into()).spawn(move || write_lines(sink, &receiver, dropped))?;
        Ok(Self { sender, dropped })
    }

    /// Asks the writer thread to open the sink again after the earlier lines.
    ///
    /// If the queue is full, the request is lost. The sink checks its file regularly anyway.
    pub(super) fn reopen(&self) {
        let _ = self.sender.try_send(Message::Reopen);
    }

    pub(super) fn flush(&self, wait: Duration) {
        let (done, written) = sync_channel(1);
        // `send` would block if the writer hangs on its disk. The process must still be able to end.
        let mut message = Message::Flush(done);
        let deadline = std::time::Instant::now() + wait;
        while let Err(TrySendError::Full(back)) = self.sender.try_send(message) {
            if std::time::Instant::now() >= deadline {
                return;
            }
            message = back;
            thread::sleep(Duration::from_millis(5));
        }
        // After a timeout, nothing more can be done for the lines.
        let _ = written.recv_timeout(wait);
    }
}

impl Write for &Queue {
    /// Queues one whole line. The subscriber formats an event completely before it writes.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(line);
        let mut escaped = output::escape(text.strip_suffix('\n').unwrap_or(&text)).into_owned();
        escaped.push('\n');
        if self.sender.try_send(Message::Line(escaped.into_bytes())).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn write_lines(mut sink: Box<dyn Sink>, receiver: &Receiver<Message>, dropped: &AtomicU64) {
    // A log that cannot be written (full disk, closed pipe) must not stop the process. Errors are ignored.
    while let Ok(message) = receiver.recv() {
        match message {
            Message::Line(line) => {
                let lost = dropped.swap(0, Ordering::Relaxed);
                if lost > 0 {
                    let _ = writeln!(
                        sink,
                        "{{\"level\":\"WARN\",\"message\":\"{lost} log lines were dropped here\"}}"
                    );
                }
                let _ = sink.write_all(&line);
            }
            Message::Reopen => sink.reopen(),
            Message::Flush(done) => {
                let _ = sink.flush();
                let _ = done.try_send(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::{Arc, Mutex};

    /// Collects written bytes. Writing blocks while a test holds the lock.
    #[derive(Clone, Default)]
    struct Lines(Arc<Mutex<Vec<u8>>>);

    impl Sink for Lines {}

    impl Write for Lines {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().expect("no test panics while it holds the lock").extend_from_slice(bytes);
            Ok(bytes.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn lines_are_written_in_order_and_flush_waits_for_them() {
        let sink = Lines::default();
        let queue = Queue::start(Box::new(sink.clone()), 1000).expect("a thread");
        let mut expected = Vec::new();
        for number in 0..500 {
            writeln!(expected, "line {number}").expect("memory");
            (&queue).write_all(format!("line {number}\n").as_bytes()).expect("never fails");
        }
        queue.flush(Duration::from_secs(10));
        assert_eq!(*sink.0.lock().expect("lock"), expected);
    }

    #[test]
    fn an_event_is_one_line_without_control_characters() {
        let sink = Lines::default();
        let queue = Queue::start(Box::new(sink.clone()), 4).expect("a thread");
        (&queue).write_all(b"WARN name=a\x1b[2J\nERROR forged\n").expect("never fails");
        queue.flush(Duration::from_secs(10));
        assert_eq!(*sink.0.lock().expect("lock"), b"WARN name=a\\u001b[2J\\nERROR forged\n");
    }

    #[test]
    fn a_blocked_sink_loses_lines_but_never_blocks_the_caller() {
        let sink = Lines::default();
        let queue = Queue::start(Box::new(sink.clone()), 4).expect("a thread");
        let held = sink.0.lock().expect("lock");
        for _ in 0..100 {
            (&queue).write_all(b"line\n").expect("never fails");
        }
        queue.flush(Duration::from_millis(20));
        drop(held);
        queue.flush(Duration::from_secs(10));
        (&queue).write_all(b"after\n").expect("never fails");
        queue.flush(Duration::from_secs(10));
        let text = String::from_utf8(sink.0.lock().expect("lock").clone()).expect("text");
        assert!(text.contains("log lines were dropped here"), "{text}");
        assert!(text.ends_with("after\n"), "{text}");
    }
}
