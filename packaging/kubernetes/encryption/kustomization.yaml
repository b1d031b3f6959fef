# Encrypts the files of new nodes. The Secret tombolo-master-key has the master.key that `tombolo key create` writes.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata:
        name: tombolo
      spec:
        template:
          spec:
            containers:
              - name: tombolo
                env:
                  - name: TOMBOLO__STORAGE__KEY_FILE
                    value: /run/tombolo-keys/master.key
                # With subPath, a changed Secret would not reach a running pod.
                volumeMounts:
                  - name: master-key
                    mountPath: /run/tombolo-keys
                    readOnly: true
            volumes:
              - name: master-key
                secret:
                  secretName: tombolo-master-key
                  defaultMode: 0440
