# Only the StatefulSet of ../../region, of which each zone has a copy.
resources: [../../region]
patches:
  - target:
      kind: Namespace|Service|ConfigMap|CronJob|PodDisruptionBudget
    patch: |
      $patch: delete
      kind: Any
      metadata:
        name: any
  # Fixed at the first start, and the same in all regions. 48 suit up to 12 nodes (docs/operate/capacity.md).
  - target:
      kind: StatefulSet
    patch: |
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value: {name: TOMBOLO__SHARDS, value: "48"}
