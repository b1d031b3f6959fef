resources: [../nodes]
nameSuffix: -a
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
            zone: a
        template:
          metadata:
            labels:
              zone: a
          spec:
            nodeSelector:
              topology.kubernetes.io/zone: eu-central-1a
            containers:
              - name: tombolo
                env:
                  - name: TOMBOLO__ZONE
                    value: a
