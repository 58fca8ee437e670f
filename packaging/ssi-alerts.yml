# Prometheus alert rules for the metrics of `ssi monitor`. List this file under `rule_files`.
groups:
  - name: ssi
    rules:
      - alert: SsiFilesUnavailable
        expr: ssi_fs_health_causes{cause=~"unavailable|no_metadata"} > 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "Data of /ssi cannot be read. `ssi fs status` names the stores that it needs."}
      - alert: SsiFilesDamaged
        expr: ssi_fs_health_causes{cause="damaged"} > 0
        labels: {severity: critical}
        annotations: {summary: "Files are damaged, and no copy can repair them. `ssi fs check` names them."}
      - alert: SsiSlowRequests
        expr: ssi_fs_health_causes{cause="slow_requests"} > 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "Programs have waited for /ssi for more than 30 s. `ssi fs status` says for what."}
      - alert: SsiCopiesMissing
        expr: ssi_fs_health_causes{cause=~"degraded|metadata_degraded"} > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "Data or metadata lacks a copy. Stop no further node; see `ssi fs status`."}
      - alert: SsiStoreRolledBack
        expr: ssi_fs_health_causes{cause="rolled_back"} > 0
        labels: {severity: warning}
        annotations: {summary: "A store has returned with older contents. See `ssi fs status`."}
      - alert: SsiStoreOutOfService
        expr: ssi_fs_health_causes{cause="store_out"} > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "A store is out of service. `ssi fs status` says which, and why."}
      - alert: SsiLowSpace
        expr: ssi_fs_health_causes{cause="low_space"} > 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "A store is nearly full. See `ssi fs df`, and `ssi fs rebalance`."}
      - alert: SsiMetadataLeaderBusy
        expr: ssi_fs_leader_utilisation_ratio > 0.7
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "The metadata's leader is near its limit. `ssi fs stats` names the nodes and users."}
      - alert: SsiLockTableFull
        expr: ssi_fs_leader_locks >= ssi_fs_leader_locks_max
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "Recalls make no room in the leader's lock table, so some nodes cache no more files."}
      - alert: SsiClockOffset
        expr: ssi_fs_health_causes{cause="clock_offset"} > 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "A node's clock is more than 1 s off. See `ssi time status`."}
      - alert: SsiScrubOverdue
        expr: >
          time() - (ssi_fs_scrub_finished_timestamp_seconds > 0) > 3 * (ssi_fs_scrub_interval_seconds > 0)
        labels: {severity: warning}
        annotations: {summary: "No scrub has ended for three intervals. Raise `ssi fs config --rebuild-rate`."}
      - alert: SsiServiceDown
        expr: ssi_service_running_instances < ssi_service_desired_instances
        for: 5m
        labels: {severity: critical}
        annotations: {summary: "A service lacks instances. `ssi service show` says why."}
      - alert: SsiAddressDown
        expr: ssi_address_state{state=~"down|unserved"} == 1
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "A cluster address has no node or no backend. See `ssi doctor`."}
      - alert: SsiMountUnusable
        expr: ssi_mount_state{state="mounted"} == 0
        for: 2m
        labels: {severity: critical}
        annotations: {summary: "An export or mount is not usable on this node. See `ssi mounts`."}
      - alert: SsiNoQuorum
        expr: ssi_quorum == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "This node has no quorum, so its processes are frozen. Run `ssi doctor` there."}
      - alert: SsiMonitorBlind
        expr: ssi_source_up == 0 or time() - ssi_sample_timestamp_seconds > 300
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The monitor cannot read its node, so the other alerts may be silent."}
