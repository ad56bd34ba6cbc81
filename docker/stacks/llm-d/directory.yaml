# A kvferry router that carries no requests. It is the directory of the shared store, and serves the dashboard on loopback only:
# kubectl port-forward deployment/kv-directory 8000, then open http://localhost:8000/admin. Its key is in /state/kvferry/admin-key.
apiVersion: apps/v1
kind: Deployment
metadata: {name: kv-directory}
spec:
  strategy: {type: Recreate} # Two replicas would each know only some of the sidecars.
  selector:
    matchLabels: {app.kubernetes.io/name: kv-directory}
  template:
    metadata:
      labels: {app.kubernetes.io/name: kv-directory}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      hostname: kv-directory # The token has this name.
      securityContext: {fsGroup: 10001, fsGroupChangePolicy: OnRootMismatch}
      volumes: [{name: state, persistentVolumeClaim: {claimName: kv-directory}}]
      containers:
        - name: router
          image: kvferry-router
          command: [kvferry, router, --directory-listen=0.0.0.0:7000, --no-inference]
          env: [{name: KVFERRY_STATE_DIR, value: /state/kvferry}]
          volumeMounts: [{name: state, mountPath: /state}]
          readinessProbe:
            exec: {command: [python, /usr/local/lib/kvferry/healthcheck.py, "http://127.0.0.1:8000/health"]}
            timeoutSeconds: 10
          resources:
            requests: {cpu: 500m, memory: 1Gi}
          securityContext: {runAsNonRoot: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
---
apiVersion: v1
kind: Service
metadata: {name: kv-directory}
spec:
  selector: {app.kubernetes.io/name: kv-directory}
  ports: [{name: directory, port: 7000}, {name: join, port: 7001}]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: kv-directory}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
