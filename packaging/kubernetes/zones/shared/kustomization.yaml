# Everything of ../../region but its StatefulSet. The services and the disruption budget cover the pods of all zones.
namespace: tombolo
resources: [../../region]
patches:
  - target:
      kind: StatefulSet
    patch: |
      $patch: delete
      kind: StatefulSet
      metadata:
        name: any
# For a trial without TLS, remove the rest of this file.
configMapGenerator:
  - name: tombolo-nodes
    behavior: replace
    files: [tombolo-a-0.toml, tombolo-b-0.toml, tombolo-c-0.toml]
