resources: [../nodes]
nameSuffix: -b
patches:
  - patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata:
        name: tombolo
        namespace: tombolo
      spec:
        replicas: 1
        selector:
          matchLabels:
            zone: b
        template:
          metadata:
            labels:
              zone: b
          spec:
            nodeSelector:
              topology.kubernetes.io/zone: eu-central-1b
            containers:
              - name: tombolo
                env:
                  - name: TOMBOLO__ZONE
                    value: b
