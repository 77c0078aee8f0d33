# Alerts for Prometheus. They expect the job name xsan. docs/operations/monitoring.md explains them.
# Only the leader reports the whole cluster, so these rules drop the labels of the node.
groups:
  - name: xsan
    rules:
      - alert: XsanNoLeader
        expr: max by (cluster) (xsan_raft_leads) == 0 and max by (cluster) (xsan_raft_has_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Cluster {{ $labels.cluster }} has no leader, so all I/O waits."
          description: "Start the nodes that are down. If they are lost for good, use xsan-node --recover."
      - alert: XsanIoStopped
        expr: max by (cluster) (xsan_groups{state="inactive"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} groups of cluster {{ $labels.cluster }} have too few replicas for I/O."
          description: "Start the nodes that are down, unless the cluster was recovered without them. xsan-cli volume list shows the affected volumes."
      - alert: XsanRequestsWaiting
        expr: max by (cluster, node) (xsan_request_wait_seconds) >= 10
        labels: {severity: critical}
        annotations:
          summary: "A client of node {{ $labels.node }} in cluster {{ $labels.cluster }} has waited {{ $value }} s."
          description: "xsan-cli health names the volume and the broken links. xsan-debug why shows what it waits for."
      - alert: XsanHealthError
        expr: max by (cluster, code) (xsan_health_findings{severity="error", code!~"NO_LEADER|GROUPS_UNAVAILABLE|REQUESTS_WAITING"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Cluster {{ $labels.cluster }} reports the error {{ $labels.code }}."
          description: "xsan-cli health names the objects and the remedy."
      - alert: XsanNodeDown
        expr: max by (cluster, member) (xsan_member_up + xsan_member_in_maintenance) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.member }} of cluster {{ $labels.cluster }} does not serve."
          description: "Start the node. If it must stay down, set it to maintenance or remove it."
      - alert: XsanRedundancyReduced
        expr: max by (cluster) (xsan_groups{state="degraded"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} groups of cluster {{ $labels.cluster }} lack a replica or fragments."
          description: "Start the nodes that are down, or add a node. xsan-cli cluster status shows the resync."
      - alert: XsanHealthWarning
        expr: >-
          max by (cluster, code) (xsan_health_findings{severity="warning",
          code!~"NODE_DOWN|DATA_DOWN|GROUPS_DEGRADED|GROUPS_AT_RISK|NO_QUORUM_MARGIN|CHECKSUM_ERRORS"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Cluster {{ $labels.cluster }} reports the warning {{ $labels.code }}."
          description: "xsan-cli health names the objects and the remedy."
      - alert: XsanChecksumErrors
        expr: increase(xsan_store_checksum_errors_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Device {{ $labels.device }} of node {{ $labels.node }} has returned damaged pages."
          description: "Other replicas repair them. Replace the device if this repeats."
      - alert: XsanSpaceRunsOut
        expr: >-
          xsan_store_used_bytes / xsan_store_capacity_bytes > 0.5
          and predict_linear(xsan_store_used_bytes[1d], 7 * 86400) > 0.95 * xsan_store_capacity_bytes
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Device {{ $labels.device }} of node {{ $labels.node }} will be full within a week."
          description: "Add devices or nodes, or delete or trim data."
      - alert: XsanWritesSlow
        expr: histogram_quantile(0.99, sum by (cluster, node, le) (rate(xsan_stage_seconds_bucket{stage="write.total"}[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One in a hundred writes through node {{ $labels.node }} takes more than half a second."
          description: "xsan-cli top shows the volumes, and xsan-debug why the reason."
      - alert: XsanMirrorLate
        expr: min by (cluster, mirror, peer) (xsan_mirror_point_age_seconds - xsan_mirror_late_after_seconds) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Mirror {{ $labels.mirror }} of cluster {{ $labels.cluster }} has no recent point at its standby."
          description: "A failover would lose more than planned. xsan-cli mirror status names the reason."
      - alert: XsanScrapeFailing
        expr: up{job="xsan"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus gets no metrics from {{ $labels.instance }}."
          description: "The node is down, or the ticket has expired. xsan-cli page --out writes a new one."
      - alert: XsanTicketExpiring
        expr: min by (cluster) (xsan_ticket_end_timestamp_seconds) - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The ticket of Prometheus for cluster {{ $labels.cluster }} ends within two weeks."
          description: "xsan-cli page --expires 365d --out DIRECTORY writes a new one."
