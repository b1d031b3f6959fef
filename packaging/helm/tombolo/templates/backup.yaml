{{- /* The pod of a backup. Takes $v, the subcommand of `tombolo backup`, and the options that only it has. */}}
{{- define "tombolo.backupPod" -}}
{{- $v := first . -}}
{{ include "tombolo.pod" $v }}
{{- with $v.backup.serviceAccountName }}
serviceAccountName: {{ quote . }}
{{- end }}
containers:
  - name: backup
    {{- include "tombolo.container" $v | nindent 4 }}
    args:
      - backup
      - {{ index . 1 }}
      - {{ quote $v.backup.destination }}
      {{- range last . }}
      - {{ quote . }}
      {{- end }}
      {{- range $v.backup.encryptTo }}
      - --encrypt-to={{ . }}
      {{- end }}
      {{- if $v.backup.acceptUnencrypted }}
      - --accept=exposure
      {{- end }}
      - --endpoint={{ $v.name }}.{{ $v.namespace }}.svc:7101
      - --server-name={{ $v.serverName }}
      - --ca=/etc/tombolo/ca.crt
      - --cert=/etc/tombolo/tls.crt
      - --key=/etc/tombolo/tls.key
    {{- with $v.backup.environmentSecret }}
    envFrom:
      - secretRef: {name: {{ quote . }}}
    {{- end }}
    resources: {{ toJson $v.backup.resources }}
    volumeMounts:
      - {name: identity, mountPath: /etc/tombolo, readOnly: true}
      {{- if $v.backup.volumeClaim }}
      - {name: backups, mountPath: {{ quote $v.backup.destination }}}
      {{- end }}
volumes:
  - name: identity
    projected:
      defaultMode: 288 # 0440
      sources:
        - secret:
            name: {{ quote $v.secret }}
            items: [{key: ca.crt, path: ca.crt}]
        - secret:
            name: {{ $v.name }}-backup-tls
            items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]
  {{- with $v.backup.volumeClaim }}
  - name: backups
    persistentVolumeClaim: {claimName: {{ quote . }}}
  {{- end }}
{{- end }}

{{- $v := include "tombolo.values" . | fromYaml }}
{{- if and $v.backup.destination $v.backup.schedule }}
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "tombolo.metadata" (list $v (printf "%s-backup" $v.name)) | nindent 2 }}
spec:
  schedule: {{ quote $v.backup.schedule }}
  concurrencyPolicy: Forbid
  # After a downtime, a missed backup follows if it is at most 12 hours late.
  startingDeadlineSeconds: 43200
  jobTemplate:
    spec:
      # Four attempts within 20 hours. While a job runs, the next one cannot start.
      backoffLimit: 3
      activeDeadlineSeconds: 72000
      template:
        metadata:
          labels:
            app: {{ $v.name }}-backup
        spec:
          # A repeated command continues where it was interrupted. Each attempt has its own pod, whose log is kept.
          restartPolicy: Never
          {{- include "tombolo.backupPod" (list $v "create" (list (printf "--keep=%d" (int $v.backup.keep)))) | nindent 10 }}
{{- end }}

{{- if $v.backup.follow }}
{{- $name := printf "%s-backup-follow" $v.name }}
{{- $options := list }}
{{- with $v.backup.keepFor }}{{ $options = append $options (print "--keep-for=" .) }}{{ end }}
{{- with $v.backup.interval }}{{ $options = append $options (print "--interval=" .) }}{{ end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "tombolo.metadata" (list $v $name) | nindent 2 }}
spec:
  # Only one follower may write the changes of a region to a destination.
  replicas: 1
  strategy:
    type: Recreate
  selector:
    matchLabels:
      app: {{ $name }}
  template:
    metadata:
      labels:
        app: {{ $name }}
    spec:
      # The command can be killed at any time.
      terminationGracePeriodSeconds: 5
      {{- include "tombolo.backupPod" (list $v "follow" $options) | nindent 6 }}
{{- end }}
