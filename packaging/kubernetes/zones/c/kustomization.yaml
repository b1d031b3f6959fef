resources: [../nodes]
nameSuffix: -c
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
            zone: c
        template:
          metadata:
            labels:
              zone: c
          spec:
            nodeSelector:
              topology.kubernetes.io/zone: eu-central-1c
            containers:
              - name: tombolo
                env:
                  - name: TOMBOLO__ZONE
                    value: c
