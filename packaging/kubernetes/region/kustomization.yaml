# One region of three nodes. New regions use the Helm chart, and docs/operate/kubernetes-migrate.md moves this one to it.
namespace: tombolo
resources: [namespace.yaml, services.yaml, statefulset.yaml, backup.yaml]
# To encrypt the files, add ../encryption before the first start.
# ONLY FOR A TRIAL, remove ../tls: without TLS, everyone who reaches a pod can read and change all data.
components: [../tls]
images:
  - name: tombolo
    newName: registry.example.com/tombolo
    newTag: 0.7.0
generatorOptions:
  disableNameSuffixHash: true
configMapGenerator:
  # The connection of commands that run in the pods.
  - name: tombolo-client
    literals:
      - TOMBOLO_ENDPOINTS=tombolo.tombolo.svc:7101
