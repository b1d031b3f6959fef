apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: tombolo
spec:
  replicas: 3
  serviceName: tombolo-nodes
  # After an outage, no pod becomes ready before a majority runs, so they must not wait for each other.
  podManagementPolicy: Parallel
  # Leaders return to a restarted node before the next one stops.
  minReadySeconds: 10
  selector:
    matchLabels:
      app: tombolo
  template:
    metadata:
      labels:
        app: tombolo
    spec:
      automountServiceAccountToken: false
      # The server drains for up to 45 seconds.
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 64100
        runAsGroup: 64100
        fsGroup: 64100
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      # Each node on a machine of its own. To try it on fewer machines, remove `affinity`.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app: tombolo
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app: tombolo
      containers:
        - name: tombolo
          image: tombolo
          args: [server, --data-dir=/var/lib/tombolo/node]
          envFrom:
            - configMapRef:
                name: tombolo-client
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: TOMBOLO__ADVERTISE
              value: $(POD_NAME).tombolo-nodes.tombolo.svc
            # An empty volume joins the region through any node that is ready. Others ignore this.
            - name: TOMBOLO__JOIN_AT
              value: tombolo.tombolo.svc:7102
            # The names of the Service, under which applications call the HTTP API.
            - name: TOMBOLO__API__HTTP_HOSTS
              value: '["tombolo", "tombolo.tombolo", "tombolo.tombolo.svc", "tombolo.tombolo.svc.cluster.local"]'
            # Time for load balancers to notice that the pod is stopping.
            - name: TOMBOLO__DRAIN__INITIAL_WAIT
              value: 5s
            # ONLY FOR A TRIAL: ../tls removes this.
            - name: TOMBOLO__INSECURE
              value: "true"
          ports:
            - name: client
              containerPort: 7101
            - name: raft
              containerPort: 7102
            - name: link
              containerPort: 7103
            - name: http
              containerPort: 7104
          # Before the first response, a node may join the region or read a long log.
          startupProbe:
            httpGet:
              path: /livez
              port: http
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet:
              path: /livez
              port: http
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 2
            timeoutSeconds: 2
          resources:
            requests:
              cpu: 500m
              memory: 1Gi
            limits:
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: data
              mountPath: /var/lib/tombolo
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 20Gi
---
# Upgrades and repairs of machines stop one node at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tombolo
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: tombolo
