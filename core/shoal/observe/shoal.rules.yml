# Alerting rules for Prometheus. They expect the job "shoal", and a label "cluster" if it has several installations.
groups:
  - name: shoal
    rules:
      - alert: ShoalNodeDown
        expr: up{job="shoal"} == 0 or absent(up{job="shoal"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: 'Prometheus gets no metrics from {{ or $labels.instance "any node of the job shoal" }}.'
          description: Run `shoal doctor`. If the node is healthy, check the address and token that Prometheus uses.

      # Several nodes report these kinds, or whichever node leads. They count once for their cluster.
      - record: cluster:shoal_problems:max
        expr: |
          max by (job, cluster, kind, level) (shoal_problems{level!="info",
            kind=~"(no|non|member|nats|retention|subscription|output|alarm|connector|device)(-.+)?|backup-stopped"} > 0)

      # A lost member is reported once, by its worst effect. A firing alarm sends its own notification.
      - alert: ShoalClusterProblem
        expr: |
          cluster:shoal_problems:max{kind!~"member-down|no-margin|alarm-firing"}
          or (
            cluster:shoal_problems:max{kind="member-down"} or on (job, cluster) cluster:shoal_problems:max{kind="no-margin"}
          ) unless on (job, cluster) (up == 0 or cluster:shoal_problems:max{kind="no-quorum"})
        for: 2m
        labels: {severity: "{{ $labels.level }}"}
        annotations:
          summary: "shoal reports the problem {{ $labels.kind }}."
          description: Run `shoal status`, which says what to do.

      - alert: ShoalNodeProblem
        expr: shoal_problems{level!="info"} > 0 unless on (job, cluster, kind) cluster:shoal_problems:max
        for: 2m
        labels: {severity: "{{ $labels.level }}"}
        annotations:
          summary: "{{ $labels.instance }} reports the problem {{ $labels.kind }}."
          description: Run `shoal status` with the --url of this node, which says what to do.
