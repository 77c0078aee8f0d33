//! The web port reaches buckets with the rights of its node. So it must make the checks of their service itself.

use std::fs;

use serde_json::{Value, json};
use xsan_tests::cluster::{Cluster, SETTLE_DEADLINE};
use xsan_tests::support::tools::run;
use xsan_tests::support::wait::{Look, until};

use super::{ask, link};

fn curl(options: &[&str]) -> String {
    run("curl", [&["--silent", "--insecure", "--noproxy", "*"][..], options].concat()).unwrap().stdout
}

/// The cluster has the tenant `ci`, and the bucket and the key `secret`.
pub fn check_rights(cluster: &Cluster, base: &str) {
    cluster.create_user("guest", &["--role", "viewer"]).unwrap();
    cluster.run("bucket create ci-logs").unwrap();
    let [admin, tenant, viewer] = ["admin", "ci", "guest"].map(|user| link(cluster, user)[1].clone());
    let put = |ticket: &str, bucket: &str| {
        let url = format!("{base}/api/object?bucket={bucket}&key=a.html");
        curl(&[
            "--oauth2-bearer",
            ticket,
            "-X",
            "PUT",
            "-H",
            "Content-Type: text/html",
            "--data",
            "<p>",
            &url,
        ])
    };
    let act = |ticket: &str, action: Value| ask(&format!("{base}/api/action"), Some(ticket), Some(action));
    let on = |action: &str| json!({ "action": action, "bucket": "secret", "key": "a.html" });
    let share = |bucket: &str| json!({ "action": "share_object", "bucket": bucket, "key": "a.html", "signer": "secret", "expires_ms": 60_000 });
    for answer in [put(&admin, "secret"), put(&tenant, "ci-logs")] {
        assert!(answer.contains("version"), "{answer}");
    }
    for ticket in [tenant.as_str(), viewer.as_str()] {
        assert!(put(ticket, "secret").contains("Denied"));
        for view in ["objects", "versions"] {
            assert_eq!(ask(&format!("{base}/api/{view}?bucket=secret"), Some(ticket), None).0, 403);
        }
        let delete_bucket = json!({ "action": "delete_bucket", "name": "secret" });
        for action in [on("download_object"), on("delete_object"), share("secret"), delete_bucket] {
            assert_eq!(act(ticket, action.clone()).0, 403, "{action}");
        }
    }
    assert!(act(&tenant, share("ci-logs")).1.contains("you have no key secret"));

    // The name of the link must be in the node's certificate, and its signature must hold.
    let authority = cluster.directory().join("authority.pem");
    fs::write(&authority, cluster.run("cluster authority").unwrap()).unwrap();
    cluster.run("bucket create with.dot").unwrap();
    put(&admin, "with.dot");
    for (bucket, start) in [("secret", "secret.s3.test:9000"), ("with.dot", "s3.test:9000/with.dot")] {
        let look = || {
            let answer = act(&admin, share(bucket)).1;
            let url = serde_json::from_str::<Value>(&answer)?["url"].as_str().map(str::to_owned);
            Ok(url.filter(|url| url.starts_with("https:")).map_or(Look::NotYet(answer), Look::Done))
        };
        let url = until("S3 to announce TLS", SETTLE_DEADLINE, look).unwrap();
        assert!(url.starts_with(&format!("https://{start}/a.html?")), "{url}");
        let node = format!("::{}:", cluster.node(0).control.ip());
        let options = [
            "--silent",
            "--noproxy",
            "*",
            "--cacert",
            authority.to_str().unwrap(),
            "--connect-to",
            &node,
            &url,
        ];
        assert_eq!(run("curl", options).unwrap().stdout, "<p>");
    }

    let granted: Value = serde_json::from_str(&act(&admin, on("download_object")).1).unwrap();
    let url = format!("{base}{}", granted["url"].as_str().unwrap());
    let answer = curl(&["--include", &url]);
    for part in
        ["type: application/octet-stream", "disposition: attachment", "policy: sandbox", "nosniff", "<p>"]
    {
        assert!(answer.contains(part), "{part}: {answer}");
    }
    assert_eq!(ask(&url, None, None).0, 401, "a grant works twice");
}
