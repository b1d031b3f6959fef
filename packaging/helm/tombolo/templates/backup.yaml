{{- $v := include "tombolo.values" . | fromYaml }}
{{- if $v.backup.destination -}}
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
          {{- include "tombolo.pod" $v | nindent 10 }}
          {{- with $v.backup.serviceAccountName }}
          serviceAccountName: {{ quote . }}
          {{- end }}
          # A repeated command continues where it was interrupted. Each attempt has its own pod, whose log is kept.
          restartPolicy: Never
          containers:
            - name: backup
              {{- include "tombolo.container" $v | nindent 14 }}
              args:
                - backup
                - create
                - {{ quote $v.backup.destination }}
                - --keep={{ int $v.backup.keep }}
                {{- range $v.backup.encryptTo }}
                - --encrypt-to={{ . }}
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
