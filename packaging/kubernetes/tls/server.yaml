apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: tombolo
spec:
  template:
    spec:
      containers:
        - name: tombolo
          args: [server, --config=/etc/tombolo/$(POD_NAME).toml, --data-dir=/var/lib/tombolo/node]
          env:
            - name: TOMBOLO__INSECURE
              $patch: delete
            - name: TOMBOLO__ADVERTISE
              $patch: delete
            - name: TOMBOLO__API__HTTP_HOSTS
              $patch: delete
            - name: TOMBOLO__CLUSTER_ID
              value: shop
            - name: TOMBOLO__REGION
              value: main
            - name: TOMBOLO__CLUSTER_KEY_FILE
              value: /etc/tombolo/cluster.key
            - name: TOMBOLO__TLS__CA
              value: /etc/tombolo/ca.crt
            # Clients need a certificate or a token.
            - name: TOMBOLO__ACCESS__ADMINS
              value: '["admin"]'
          startupProbe:
            httpGet:
              scheme: HTTPS
          livenessProbe:
            httpGet:
              scheme: HTTPS
          readinessProbe:
            httpGet:
              scheme: HTTPS
          volumeMounts:
            - name: config
              mountPath: /etc/tombolo
      volumes:
        - name: config
          projected:
            defaultMode: 0440
            sources:
              - configMap:
                  name: tombolo-nodes
              - secret:
                  name: tombolo-certs
