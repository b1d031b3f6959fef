# Needs the Secret tombolo-backup with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: tombolo-backup
spec:
  schedule: "0 3 * * *"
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
            app: tombolo-backup
        spec:
          automountServiceAccountToken: false
          # A repeated command continues where it was interrupted. Each attempt has its own pod, whose log is kept.
          restartPolicy: Never
          securityContext:
            runAsNonRoot: true
            runAsUser: 64100
            runAsGroup: 64100
            fsGroup: 64100
            seccompProfile:
              type: RuntimeDefault
          containers:
            - name: backup
              image: tombolo
              # With ../encryption, the command refuses to run without --encrypt-to=age1..., or --accept=exposure.
              args: [backup, create, "s3://BUCKET/tombolo", --keep=7]
              envFrom:
                - configMapRef:
                    name: tombolo-client
                - secretRef:
                    name: tombolo-backup
              resources:
                requests:
                  cpu: 100m
                  memory: 256Mi
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: [ALL]
