# For clients, and for new nodes, which join through any node that is ready.
apiVersion: v1
kind: Service
metadata:
  name: tombolo
spec:
  selector:
    app: tombolo
  ports:
    - name: client
      port: 7101
    - name: raft
      port: 7102
    - name: http
      port: 7104
---
# Gives each pod a name of its own, such as tombolo-0.tombolo-nodes.tombolo.svc.
apiVersion: v1
kind: Service
metadata:
  name: tombolo-nodes
spec:
  clusterIP: None
  # Nodes need each other to become ready.
  publishNotReadyAddresses: true
  selector:
    app: tombolo
  ports:
    - name: client
      port: 7101
    - name: raft
      port: 7102
    - name: link
      port: 7103
    - name: http
      port: 7104
