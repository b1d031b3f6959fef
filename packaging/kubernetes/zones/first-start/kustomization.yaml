# Creates the region with its first node, which has no other one to join. Apply this once, then each zone.
resources: [../shared, ../a]
patches:
  - patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata:
        name: tombolo-a
        namespace: tombolo
      spec:
        replicas: 1
        template:
          spec:
            containers:
              - name: tombolo
                env:
                  - name: TOMBOLO__JOIN_AT
                    $patch: delete
