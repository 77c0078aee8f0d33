# For promtool test rules. Each alert stays quiet at first, and then fires for its fault.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: an election is no fault, and a lost majority is one
    interval: 1m
    input_series:
      - {series: 'xsan_raft_leads{cluster="c", node="a"}', values: 1 1 0 0x9}
      - {series: 'xsan_raft_has_leader{cluster="c", node="a"}', values: 1 1 0 1 1 1 0x6}
    alert_rule_test:
      - {alertname: XsanNoLeader, eval_time: 3m}
      - alertname: XsanNoLeader
        eval_time: 8m
        exp_alerts:
          - exp_labels: {cluster: "c", severity: critical}
            exp_annotations:
              summary: "Cluster c has no leader, so all I/O waits."
              description: "Start the nodes that are down. If they are lost for good, use xsan-node --recover."
  - name: a failover is no fault, and a request that hangs is one
    interval: 1m
    input_series:
      - {series: 'xsan_request_wait_seconds{cluster="c", node="a"}', values: 0 3 0 25}
    alert_rule_test:
      - {alertname: XsanRequestsWaiting, eval_time: 1m}
      - alertname: XsanRequestsWaiting
        eval_time: 3m
        exp_alerts:
          - exp_labels: {cluster: "c", node: "a", severity: critical}
            exp_annotations:
              summary: "A client of node a in cluster c has waited 25 s."
              description: "xsan-cli health names the volume and the broken links. xsan-debug why shows what it waits for."
  - name: the alert outlasts a change of the leader
    interval: 1m
    input_series:
      - {series: 'xsan_groups{cluster="c", node="a", state="inactive"}', values: 0 0 85 stale}
      - {series: 'xsan_groups{cluster="c", node="b", state="inactive"}', values: _ _ _ 85 85}
    alert_rule_test:
      - {alertname: XsanIoStopped, eval_time: 2m}
      - alertname: XsanIoStopped
        eval_time: 3m
        exp_alerts:
          - exp_labels: {cluster: "c", severity: critical}
            exp_annotations:
              summary: "85 groups of cluster c have too few replicas for I/O."
              description: "Start the nodes that are down, unless the cluster was recovered without them. xsan-cli volume list shows the affected volumes."
  - name: an error that has an alert of its own fires only that
    interval: 1m
    input_series:
      - {series: 'xsan_health_findings{cluster="c", code="STORE_FAILED", severity="error"}', values: 0 0 1x3}
      - {series: 'xsan_health_findings{cluster="c", code="GROUPS_UNAVAILABLE", severity="error"}', values: 1x5}
    alert_rule_test:
      - {alertname: XsanHealthError, eval_time: 2m}
      - alertname: XsanHealthError
        eval_time: 4m
        exp_alerts:
          - exp_labels: {cluster: "c", code: "STORE_FAILED", severity: critical}
            exp_annotations:
              summary: "Cluster c reports the error STORE_FAILED."
              description: "xsan-cli health names the objects and the remedy."
  - name: a node in maintenance may be down
    interval: 1m
    input_series:
      - {series: 'xsan_member_up{cluster="c", member="b"}', values: 0x9}
      - {series: 'xsan_member_in_maintenance{cluster="c", member="b"}', values: 1x4 0x5}
    alert_rule_test:
      - {alertname: XsanNodeDown, eval_time: 4m}
      - alertname: XsanNodeDown
        eval_time: 8m
        exp_alerts:
          - exp_labels: {cluster: "c", member: "b", severity: warning}
            exp_annotations:
              summary: "Node b of cluster c does not serve."
              description: "Start the node. If it must stay down, set it to maintenance or remove it."
  - name: a reboot ends before the alert
    interval: 1m
    input_series:
      - {series: 'xsan_groups{cluster="c", state="degraded"}', values: 256x40}
    alert_rule_test:
      - {alertname: XsanRedundancyReduced, eval_time: 20m}
      - alertname: XsanRedundancyReduced
        eval_time: 35m
        exp_alerts:
          - exp_labels: {cluster: "c", severity: warning}
            exp_annotations:
              summary: "256 groups of cluster c lack a replica or fragments."
              description: "Start the nodes that are down, or add a node. xsan-cli cluster status shows the resync."
  - name: information fires nothing
    interval: 1m
    input_series:
      - {series: 'xsan_health_findings{cluster="c", code="STORE_NEARFULL", severity="warning"}', values: 0x6 1x9}
      - {series: 'xsan_health_findings{cluster="c", code="CLUSTER_OPEN", severity="info"}', values: 1x16}
    alert_rule_test:
      - {alertname: XsanHealthWarning, eval_time: 6m}
      - alertname: XsanHealthWarning
        eval_time: 14m
        exp_alerts:
          - exp_labels: {cluster: "c", code: "STORE_NEARFULL", severity: warning}
            exp_annotations:
              summary: "Cluster c reports the warning STORE_NEARFULL."
              description: "xsan-cli health names the objects and the remedy."
  - name: only new errors count
    interval: 1m
    input_series:
      - {series: 'xsan_store_checksum_errors_total{node="a", device="/dev/sdb"}', values: 3x9 4x3}
    alert_rule_test:
      - {alertname: XsanChecksumErrors, eval_time: 8m}
      - alertname: XsanChecksumErrors
        eval_time: 12m
        exp_alerts:
          - exp_labels: {node: "a", device: "/dev/sdb", severity: warning}
            exp_annotations:
              summary: "Device /dev/sdb of node a has returned damaged pages."
              description: "Other replicas repair them. Replace the device if this repeats."
  - name: a store that fills alerts once it is half full
    interval: 1m
    input_series:
      - {series: 'xsan_store_used_bytes{node="a", device="/dev/sdb"}', values: 4000+5x400}
      - {series: 'xsan_store_capacity_bytes{node="a", device="/dev/sdb"}', values: 10000x400}
    alert_rule_test:
      - {alertname: XsanSpaceRunsOut, eval_time: 3h}
      - alertname: XsanSpaceRunsOut
        eval_time: 6h
        exp_alerts:
          - exp_labels: {node: "a", device: "/dev/sdb", severity: warning}
            exp_annotations:
              summary: "Device /dev/sdb of node a will be full within a week."
              description: "Add devices or nodes, or delete or trim data."
  - name: slow writes must last
    interval: 1m
    input_series:
      - {series: 'xsan_stage_seconds_bucket{cluster="c", node="a", stage="write.total", le="0.5"}', values: 0+90x30}
      - {series: 'xsan_stage_seconds_bucket{cluster="c", node="a", stage="write.total", le="2.5"}', values: 0+100x30}
      - {series: 'xsan_stage_seconds_bucket{cluster="c", node="a", stage="write.total", le="+Inf"}', values: 0+100x30}
    alert_rule_test:
      - {alertname: XsanWritesSlow, eval_time: 8m}
      - alertname: XsanWritesSlow
        eval_time: 20m
        exp_alerts:
          - exp_labels: {cluster: "c", node: "a", severity: warning}
            exp_annotations:
              summary: "One in a hundred writes through node a takes more than half a second."
              description: "xsan-cli top shows the volumes, and xsan-debug why the reason."
  - name: a mirror gets no further point
    interval: 1m
    input_series:
      - {series: 'xsan_mirror_point_age_seconds{cluster="c", mirror="db", peer="b"}', values: 0+60x30}
      - {series: 'xsan_mirror_late_after_seconds{cluster="c", mirror="db", peer="b"}', values: 900x30}
    alert_rule_test:
      - {alertname: XsanMirrorLate, eval_time: 14m}
      - alertname: XsanMirrorLate
        eval_time: 20m
        exp_alerts:
          - exp_labels: {cluster: "c", mirror: "db", peer: "b", severity: warning}
            exp_annotations:
              summary: "Mirror db of cluster c has no recent point at its standby."
              description: "A failover would lose more than planned. xsan-cli mirror status names the reason."
  - name: a restart ends before the alert
    interval: 1m
    input_series:
      - {series: 'up{job="xsan", instance="10.0.0.1:9080"}', values: 1 0 0 1 0x8}
    alert_rule_test:
      - {alertname: XsanScrapeFailing, eval_time: 3m}
      - alertname: XsanScrapeFailing
        eval_time: 10m
        exp_alerts:
          - exp_labels: {job: "xsan", instance: "10.0.0.1:9080", severity: warning}
            exp_annotations:
              summary: "Prometheus gets no metrics from 10.0.0.1:9080."
              description: "The node is down, or the ticket has expired. xsan-cli page --out writes a new one."
  - name: a ticket ends after 15 days
    interval: 1m
    input_series:
      - {series: 'xsan_ticket_end_timestamp_seconds{cluster="c", node="a"}', values: 1296000x1500}
    alert_rule_test:
      - {alertname: XsanTicketExpiring, eval_time: 23h}
      - alertname: XsanTicketExpiring
        eval_time: 25h
        exp_alerts:
          - exp_labels: {cluster: "c", severity: warning}
            exp_annotations:
              summary: "The ticket of Prometheus for cluster c ends within two weeks."
              description: "xsan-cli page --expires 365d --out DIRECTORY writes a new one."
