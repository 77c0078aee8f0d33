//! Delays the stop of a node while hosts that shut down with it still need it. The control process decides that.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use xsan_client::{Address, ControlClient, Options};
use xsan_common::config::NodeConfig;
use xsan_rpc::Dialer;
use xsan_trust::Trust;

use super::notify;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Covers one attempt of the control process to record the stop.
const ANSWER_WAIT: Duration = Duration::from_secs(6);
/// The bound for all waits together, unless one of them is longer.
const WAIT_MAX: Duration = Duration::from_secs(900);
/// The time that systemd grants after each question: that of `TimeoutStopSec`, and one answer.
const STOP_TIME: Duration = Duration::from_secs(40);

/// Returns when the node may stop. A control process that does not answer delays nothing further.
pub async fn prepare(config: &NodeConfig, trust: Trust) {
    let options = Options {
        connect_timeout: Duration::from_millis(500),
        attempt_timeout: ANSWER_WAIT,
        deadline: ANSWER_WAIT,
        unreachable_deadline: Duration::ZERO,
    };
    let client = ControlClient::new(vec![Address::from(config.cluster.control_address())], options)
        .with_dialer(Dialer::Node(trust));
    let (started, mut last) = (Instant::now(), (String::new(), Instant::now()));
    loop {
        notify::extend_timeout(STOP_TIME);
        let Some(reply) = client.prepare_stop().await.ok().filter(|reply| !reply.waits_for.is_empty()) else {
            return;
        };
        if reply.waits_for != last.0 {
            tracing::info!("the stop waits for {}; a second signal ends the wait", reply.waits_for);
            last = (reply.waits_for, Instant::now());
        }
        let wait = Duration::from_millis(reply.wait_ms_max);
        if last.1.elapsed() >= wait || started.elapsed() >= WAIT_MAX.max(wait) {
            return tracing::warn!("the stop no longer waits for {}", last.0);
        }
        sleep(POLL_INTERVAL).await;
    }
}
