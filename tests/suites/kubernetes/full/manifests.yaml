# What `kubectl kustomize packaging/kubernetes/region` printed, before the chart replaced those manifests.
apiVersion: v1
kind: Namespace
metadata:
  name: tombolo
---
apiVersion: v1
data:
  TOMBOLO_CA: /etc/tombolo/ca.crt
  TOMBOLO_CERT: /etc/tombolo/admin.user.crt
  TOMBOLO_ENDPOINTS: tombolo.tombolo.svc:7101
  TOMBOLO_KEY: /etc/tombolo/admin.user.key
  TOMBOLO_SERVER_NAME: main.shop.tombolo.internal
kind: ConfigMap
metadata:
  name: tombolo-client
  namespace: tombolo
---
apiVersion: v1
data:
  tombolo-0.toml: |
    node_id = 1
    api.http_hosts = ["tombolo", "tombolo.tombolo", "tombolo.tombolo.svc", "tombolo.tombolo.svc.cluster.local"]

    [tls]
    cert = "/etc/tombolo/node-1.main.crt"
    key = "/etc/tombolo/node-1.main.key"

    [[nodes]]
    id = 1
    client = "tombolo-0.tombolo-nodes.tombolo.svc:7101"
    raft = "tombolo-0.tombolo-nodes.tombolo.svc:7102"
    link = "tombolo-0.tombolo-nodes.tombolo.svc:7103"
    http = "tombolo-0.tombolo-nodes.tombolo.svc:7104"

    [[regions]]
    name = "main"
    number = 1
    link = ["tombolo-nodes.tombolo.svc:7103"]
  tombolo-1.toml: |
    node_id = 2
    api.http_hosts = ["tombolo", "tombolo.tombolo", "tombolo.tombolo.svc", "tombolo.tombolo.svc.cluster.local"]

    [tls]
    cert = "/etc/tombolo/node-2.main.crt"
    key = "/etc/tombolo/node-2.main.key"

    [[nodes]]
    id = 2
    client = "tombolo-1.tombolo-nodes.tombolo.svc:7101"
    raft = "tombolo-1.tombolo-nodes.tombolo.svc:7102"
    link = "tombolo-1.tombolo-nodes.tombolo.svc:7103"
    http = "tombolo-1.tombolo-nodes.tombolo.svc:7104"

    [[regions]]
    name = "main"
    number = 1
    link = ["tombolo-nodes.tombolo.svc:7103"]
  tombolo-2.toml: |
    node_id = 3
    api.http_hosts = ["tombolo", "tombolo.tombolo", "tombolo.tombolo.svc", "tombolo.tombolo.svc.cluster.local"]

    [tls]
    cert = "/etc/tombolo/node-3.main.crt"
    key = "/etc/tombolo/node-3.main.key"

    [[nodes]]
    id = 3
    client = "tombolo-2.tombolo-nodes.tombolo.svc:7101"
    raft = "tombolo-2.tombolo-nodes.tombolo.svc:7102"
    link = "tombolo-2.tombolo-nodes.tombolo.svc:7103"
    http = "tombolo-2.tombolo-nodes.tombolo.svc:7104"

    [[regions]]
    name = "main"
    number = 1
    link = ["tombolo-nodes.tombolo.svc:7103"]
kind: ConfigMap
metadata:
  name: tombolo-nodes
  namespace: tombolo
---
apiVersion: v1
kind: Service
metadata:
  name: tombolo
  namespace: tombolo
spec:
  ports:
  - name: client
    port: 7101
  - name: raft
    port: 7102
  - name: http
    port: 7104
  selector:
    app: tombolo
---
apiVersion: v1
kind: Service
metadata:
  name: tombolo-nodes
  namespace: tombolo
spec:
  clusterIP: None
  ports:
  - name: client
    port: 7101
  - name: raft
    port: 7102
  - name: link
    port: 7103
  - name: http
    port: 7104
  publishNotReadyAddresses: true
  selector:
    app: tombolo
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: tombolo
  namespace: tombolo
spec:
  minReadySeconds: 10
  podManagementPolicy: Parallel
  replicas: 3
  selector:
    matchLabels:
      app: tombolo
  serviceName: tombolo-nodes
  template:
    metadata:
      labels:
        app: tombolo
    spec:
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - labelSelector:
              matchLabels:
                app: tombolo
            topologyKey: kubernetes.io/hostname
      automountServiceAccountToken: false
      containers:
      - args:
        - server
        - --config=/etc/tombolo/$(POD_NAME).toml
        - --data-dir=/var/lib/tombolo/node
        env:
        - name: TOMBOLO__CLUSTER_ID
          value: shop
        - name: TOMBOLO__REGION
          value: main
        - name: TOMBOLO__CLUSTER_KEY_FILE
          value: /etc/tombolo/cluster.key
        - name: TOMBOLO__TLS__CA
          value: /etc/tombolo/ca.crt
        - name: TOMBOLO__ACCESS__ADMINS
          value: '["admin"]'
        - name: POD_NAME
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: TOMBOLO__JOIN_AT
          value: tombolo.tombolo.svc:7102
        - name: TOMBOLO__DRAIN__INITIAL_WAIT
          value: 5s
        envFrom:
        - configMapRef:
            name: tombolo-client
        image: registry.example.com/tombolo:0.7.0
        livenessProbe:
          failureThreshold: 6
          httpGet:
            path: /livez
            port: http
            scheme: HTTPS
          timeoutSeconds: 5
        name: tombolo
        ports:
        - containerPort: 7101
          name: client
        - containerPort: 7102
          name: raft
        - containerPort: 7103
          name: link
        - containerPort: 7104
          name: http
        readinessProbe:
          httpGet:
            path: /readyz
            port: http
            scheme: HTTPS
          periodSeconds: 2
          timeoutSeconds: 2
        resources:
          limits:
            memory: 1Gi
          requests:
            cpu: 500m
            memory: 1Gi
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
        startupProbe:
          failureThreshold: 300
          httpGet:
            path: /livez
            port: http
            scheme: HTTPS
          periodSeconds: 2
        volumeMounts:
        - mountPath: /etc/tombolo
          name: config
        - mountPath: /var/lib/tombolo
          name: data
      securityContext:
        fsGroup: 64100
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 64100
        runAsNonRoot: true
        runAsUser: 64100
        seccompProfile:
          type: RuntimeDefault
      terminationGracePeriodSeconds: 60
      topologySpreadConstraints:
      - labelSelector:
          matchLabels:
            app: tombolo
        maxSkew: 1
        topologyKey: topology.kubernetes.io/zone
        whenUnsatisfiable: ScheduleAnyway
      volumes:
      - name: config
        projected:
          defaultMode: 288
          sources:
          - configMap:
              name: tombolo-nodes
          - secret:
              name: tombolo-certs
  volumeClaimTemplates:
  - metadata:
      name: data
    spec:
      accessModes:
      - ReadWriteOnce
      resources:
        requests:
          storage: 20Gi
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: tombolo-backup
  namespace: tombolo
spec:
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      activeDeadlineSeconds: 72000
      backoffLimit: 3
      template:
        metadata:
          labels:
            app: tombolo-backup
        spec:
          automountServiceAccountToken: false
          containers:
          - args:
            - backup
            - create
            - s3://BUCKET/tombolo
            - --keep=7
            envFrom:
            - configMapRef:
                name: tombolo-client
            - secretRef:
                name: tombolo-backup
            image: registry.example.com/tombolo:0.7.0
            name: backup
            resources:
              requests:
                cpu: 100m
                memory: 256Mi
            securityContext:
              allowPrivilegeEscalation: false
              capabilities:
                drop:
                - ALL
              readOnlyRootFilesystem: true
            volumeMounts:
            - mountPath: /etc/tombolo
              name: certs
          restartPolicy: Never
          securityContext:
            fsGroup: 64100
            runAsGroup: 64100
            runAsNonRoot: true
            runAsUser: 64100
            seccompProfile:
              type: RuntimeDefault
          volumes:
          - name: certs
            secret:
              defaultMode: 288
              secretName: tombolo-certs
  schedule: 0 3 * * *
  startingDeadlineSeconds: 43200
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tombolo
  namespace: tombolo
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: tombolo
