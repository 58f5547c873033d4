# SPDX-License-Identifier: GPL-2.0-or-later
groups:
  - name: mount-enforcer
    rules:
      - alert: EnforcerDeviceOnTwoNodes
        expr: enforcer_conflicts > 0
        for: 0s
        labels: {severity: critical}
        annotations:
          summary: "A device is in use on {{ $labels.instance }} and on another node. Type: enforcer who"
      - alert: EnforcerWrongPath
        expr: enforcer_wrong_paths > 0
        for: 0s
        labels: {severity: critical}
        annotations:
          summary: "A path on {{ $labels.instance }} leads to another LUN than the kernel thinks. Type: enforcer status"
      - alert: EnforcerDown
        expr: enforcer_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "enforcerd does not answer on {{ $labels.instance }}. Guarded devices without a lease are refused."
      - alert: EnforcerStoreSilent
        expr: enforcer_store_reachable == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not reach the lease store. Type: enforcer status"
      - alert: EnforcerSessionNotRenewed
        expr: enforcer_renewal_age_seconds > enforcer_deadline_seconds
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The session of {{ $labels.instance }} is not renewed. Type: systemctl status enforcer-keeper"
      - alert: EnforcerLeaseStranded
        expr: max(enforcer_cluster_leases{liveness="stranded"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "A silent node holds leases. Type: enforcer who"
      - alert: EnforcerLeaseKept
        expr: enforcer_leases_kept > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps a lease without a use ({{ $labels.cause }}). Type: enforcer status"
      - alert: EnforcerRefused
        expr: increase(enforcer_verdicts_total{effect="refuse"}[10m]) > 0
        for: 0s
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.instance }} has refused something. Type: enforcer explain last"
      - alert: EnforcerFiguresOld
        expr: time() - enforcer_metrics_timestamp_seconds > 300
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "enforcer-metrics.timer does not run on {{ $labels.instance }}."
