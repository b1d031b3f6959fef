{{- /*
A region is created once. Node 1 creates it if its volume is empty and the variable START is "create".

As soon as a node is ready, a hook adds the ConfigMap NAME-created, which overrides START for every later start of a
container. No pod has to restart for that. Helm never deletes that ConfigMap, so it also outlasts a rollback to the
first revision, and an uninstallation.
*/}}
{{- $v := include "tombolo.values" . | fromYaml -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "tombolo.metadata" (list $v (printf "%s-start" $v.name)) | nindent 2 }}
data:
  START: {{ ternary "create" "join" $v.mayCreate }}
{{- if not $v.created }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "tombolo.metadata" (list $v (printf "%s-await-region" $v.name)) | nindent 2 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 20
  template:
    spec:
      {{- include "tombolo.pod" $v | nindent 6 }}
      restartPolicy: OnFailure
      containers:
        - name: await-region
          {{- include "tombolo.container" $v | nindent 10 }}
          # Needs no credentials. The Service leads only to nodes that are ready.
          args: [cert, show, "{{ $v.name }}.{{ $v.namespace }}.svc:7101"]
          resources:
            requests: {cpu: 10m, memory: 64Mi}
            limits: {memory: 64Mi}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "tombolo.metadata" (list $v (printf "%s-created" $v.name)) | nindent 2 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-weight: "1"
    tombolo/identity: {{ quote $v.identity }}
data:
  START: join
{{- end }}
