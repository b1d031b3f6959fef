{{- define "tombolo.server" -}}
metadata:
  labels:
    app: {{ quote .name }}
  annotations:
    {{- /*
    Restarts the pods when their settings change. It omits the region's own nodes: while a lost node is replaced, no
    other node may restart.
    */}}
    tombolo/settings: {{ print (include "tombolo.settings" .) (include "tombolo.regions" (omit .regions .region)) | sha256sum | quote }}
    {{- with .podAnnotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- include "tombolo.pod" . | nindent 2 }}
  terminationGracePeriodSeconds: {{ int .terminationGracePeriodSeconds }}
  {{- if not .shareMachines }}
  affinity:
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {app: {{ quote .name }}}
  {{- end }}
  topologySpreadConstraints:
    - topologyKey: topology.kubernetes.io/zone
      maxSkew: 1
      labelSelector:
        matchLabels: {app: {{ quote .name }}}
      {{- if .zones.enabled }}
      whenUnsatisfiable: DoNotSchedule
      minDomains: 3
      nodeTaintsPolicy: Honor
      {{- else }}
      whenUnsatisfiable: ScheduleAnyway
      {{- end }}
  containers:
    - name: tombolo
      {{- include "tombolo.container" . | nindent 6 }}
      args: [server, --config=/etc/tombolo/$(POD_NAME).$(START).toml]
      # The later source wins.
      envFrom:
        - configMapRef: {name: {{ .name }}-start}
        - configMapRef: {name: {{ .name }}-created, optional: true}
      env:
        - name: POD_NAME
          valueFrom:
            fieldRef: {fieldPath: metadata.name}
        {{- if .zones.enabled }}
        # Kubernetes copies this label from the machine.
        - name: TOMBOLO__ZONE
          valueFrom:
            fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
        {{- end }}
      ports:
        - {name: client, containerPort: 7101}
        - {name: raft, containerPort: 7102}
        - {name: link, containerPort: 7103}
        - {name: http, containerPort: 7104}
      # Before the first response, a node may join the region or read a long log.
      startupProbe:
        httpGet: {path: /livez, port: http, scheme: HTTPS}
        periodSeconds: 2
        failureThreshold: 300
      livenessProbe:
        httpGet: {path: /livez, port: http, scheme: HTTPS}
        timeoutSeconds: 5
        failureThreshold: 6
      readinessProbe:
        httpGet: {path: /readyz, port: http, scheme: HTTPS}
        periodSeconds: 2
        timeoutSeconds: 2
      resources: {{ toJson .resources }}
      # With subPath, a renewed certificate or master key would not reach a running pod.
      volumeMounts:
        - {name: data, mountPath: /var/lib/tombolo}
        - {name: config, mountPath: /etc/tombolo, readOnly: true}
        {{- if .encryption.secret }}
        - {name: master-key, mountPath: /run/tombolo-keys, readOnly: true}
        {{- end }}
  volumes:
    - name: config
      projected:
        defaultMode: 288 # 0440
        sources:
          - configMap: {name: {{ .name }}-config}
          - secret: {name: {{ quote .secret }}}
          {{- if .certManager.issuerRef }}
          {{- range .pods }}
          # Optional, so that no pod waits for the certificate of another pod.
          - secret:
              name: {{ . }}-tls
              optional: true
              items: [{key: tls.crt, path: {{ . }}.crt}, {key: tls.key, path: {{ . }}.key}]
          {{- end }}
          {{- end }}
    {{- with .encryption.secret }}
    - name: master-key
      secret: {secretName: {{ quote . }}, defaultMode: 288}
    {{- end }}
{{- end }}

{{- $v := include "tombolo.values" . | fromYaml -}}
# One StatefulSet for all zones, because Kubernetes would restart the pods of several at the same time.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "tombolo.metadata" (list $v $v.name) | nindent 2 }}
  annotations:
    # For check-cluster.yaml.
    tombolo/template: {{ include "tombolo.server" $v | fromYaml | toJson | sha256sum | quote }}
    tombolo/volumes: {{ include "tombolo.volumes" $v | quote }}
spec:
  replicas: {{ len $v.nodes }}
  serviceName: {{ $v.name }}-nodes
  # After an outage, no pod becomes ready before a majority runs, so they must not wait for each other.
  podManagementPolicy: Parallel
  # Leaders return to a restarted node before the next one stops.
  minReadySeconds: 10
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector:
    matchLabels: {app: {{ quote $v.name }}}
  template:
    {{- include "tombolo.server" $v | nindent 4 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $v.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote $v.storage.size }}}
---
# Upgrades and repairs of machines stop one node at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "tombolo.metadata" (list $v $v.name) | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: {{ quote $v.name }}}
