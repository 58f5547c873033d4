# SPDX-License-Identifier: GPL-2.0-or-later
# docs/findings.md explains the codes. A part after "or" is for nodes before 0.4.0, which report no findings.
# The runbooks have the path of the packages. After pip, replace /usr by the virtual environment.
# "runbook" is a path of the packages. The chart has /opt/mount-enforcer-chart/current in the place of /usr.
groups:
  - name: mount-enforcer
    rules:
      - alert: EnforcerDeviceOnTwoNodes
        expr: >-
          enforcer_findings{code="two-writers"} > 0
          or (enforcer_conflicts > 0 unless on (instance) enforcer_findings)
        for: 0s
        labels: {severity: critical}
        annotations:
          summary: "A device is in use on {{ $labels.instance }} and on another node. Run: enforcer who"
          runbook: "/usr/share/doc/mount-enforcer/docs/findings.md#two-writers"
      - alert: EnforcerPeerNotEnforcing
        expr: enforcer_findings{code="peer-unguarded"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Another node can write unasked to a disk of {{ $labels.instance }}. Run: enforcer status --cluster"
          runbook: "/usr/share/doc/mount-enforcer/docs/findings.md#peer-unguarded"
      - alert: EnforcerWrongPath
        expr: >-
          enforcer_findings{code="wrong-path"} > 0
          or (enforcer_wrong_paths > 0 unless on (instance) enforcer_findings)
        for: 0s
        labels: {severity: critical}
        annotations:
          summary: "A path on {{ $labels.instance }} leads to another LUN than the kernel thinks. Run: enforcer status"
          runbook: "/usr/share/doc/mount-enforcer/docs/findings.md#wrong-path"
      - alert: EnforcerDown
        expr: enforcer_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "enforcerd does not answer on {{ $labels.instance }}. Guarded devices without a lease are refused."
          runbook: "/usr/share/doc/mount-enforcer/docs/when-parts-fail.md#programs-on-one-node"
      - alert: EnforcerStoreSilent
        expr: >-
          enforcer_findings{code="store-unreachable"} > 0
          or (enforcer_store_reachable == 0 unless on (instance) enforcer_findings)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not reach the lease store. Run: enforcer status"
          runbook: "/usr/share/doc/mount-enforcer/docs/findings.md#store-unreachable"
      - alert: EnforcerSessionNotRenewed
        expr: enforcer_renewal_age_seconds > enforcer_deadline_seconds
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The session of {{ $labels.instance }} is not renewed. Run: systemctl status enforcer-keeper"
          runbook: "/usr/share/doc/mount-enforcer/docs/findings.md#no-session"
      - alert: EnforcerLeaseStranded
        expr: >-
          max(enforcer_findings{code="stranded"}
          or (enforcer_cluster_leases{liveness="stranded"} unless on (instance) enforcer_findings)) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "A silent node holds leases. Run: enforcer who"
          runbook: "/usr/share/doc/mount-enforcer/docs/findings.md#stranded"
      - alert: EnforcerLeaseKept
        expr: >-
          enforcer_findings{code="lease-kept"} > 0
          or (enforcer_leases_kept > 0 unless on (instance) enforcer_findings)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps a lease without a use. Run: enforcer status"
          runbook: "/usr/share/doc/mount-enforcer/docs/findings.md#lease-kept"
      - alert: EnforcerCriticalFinding
        expr: enforcer_findings{severity="critical", code!~"two-writers|peer-unguarded|wrong-path|store-unreachable"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} reports {{ $labels.code }}. Run: enforcer status"
          runbook: "/usr/share/doc/mount-enforcer/docs/findings.md#{{ $labels.code }}"
      - alert: EnforcerFinding
        expr: enforcer_findings{severity="warning", code!~"stranded|lease-kept"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports {{ $labels.code }}. Run: enforcer status"
          runbook: "/usr/share/doc/mount-enforcer/docs/findings.md#{{ $labels.code }}"
      - alert: EnforcerRefused
        expr: increase(enforcer_verdicts_total{effect="refuse"}[10m]) > 0
        for: 0s
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.instance }} has refused something. Run: enforcer explain last"
          runbook: "/usr/share/doc/mount-enforcer/docs/messages.md#refusals"
      - alert: EnforcerFiguresOld
        expr: time() - enforcer_metrics_timestamp_seconds > 300
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "enforcer-metrics.timer does not run on {{ $labels.instance }}."
          runbook: "/usr/share/doc/mount-enforcer/docs/events.md#prometheus"
