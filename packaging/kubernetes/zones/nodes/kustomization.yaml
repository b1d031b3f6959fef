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
