# Needs Kubernetes 1.30, and the ConfigMap and Secret from docs/deployment.md, "Kubernetes".

# Gives each pod a stable name, such as tickets-0.tickets-peers.
apiVersion: v1
kind: Service
metadata:
  name: tickets-peers
spec:
  clusterIP: None
  # Peers become ready only after they have reached each other.
  publishNotReadyAddresses: true
  selector: {app: tickets}
  ports:
    - {name: raft, port: 8047, targetPort: raft}
---
# The HTTP API. Any ready pod can serve any request.
apiVersion: v1
kind: Service
metadata:
  name: tickets
spec:
  selector: {app: tickets}
  ports:
    - {name: http, port: 80, targetPort: http}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tickets
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: tickets}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: tickets
spec:
  serviceName: tickets-peers
  # Update this after scaling, or the next `kubectl apply` stops members.
  replicas: 3
  # No pod is ready without a quorum, so none may wait for another to become ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: tickets}
  template:
    metadata:
      labels: {app: tickets}
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        # Any IDs work. On OpenShift, remove these three lines.
        runAsUser: 24680
        runAsGroup: 24680
        fsGroup: 13579
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          # In production, require this: two pods on one node fail together.
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: tickets}
      containers:
        - name: tickets
          image: tickets:1
          command: [uvicorn, "app:app", --host, 0.0.0.0, --port, "8000"]
          env:
            - name: ZMQRAFT_ID
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
          ports:
            - {name: http, containerPort: 8000}
            - {name: raft, containerPort: 8047}
            - {name: monitor, containerPort: 8050}
          # /livez needs no quorum, so an outage of other pods never restarts this one.
          startupProbe:
            httpGet: {path: /livez, port: monitor}
            periodSeconds: 1
            # Allow an hour, because a peer verifies its whole log before it responds.
            failureThreshold: 3600
          livenessProbe:
            httpGet: {path: /livez, port: monitor}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          # /readyz means that the peer has caught up and may vote, so a rolling update keeps the quorum.
          readinessProbe:
            httpGet: {path: /readyz, port: monitor}
            periodSeconds: 1
            timeoutSeconds: 2
            failureThreshold: 3
          lifecycle:
            # Keep serving until the Service has stopped sending requests.
            preStop:
              sleep: {seconds: 2}
          resources:
            # No CPU limit, because throttling delays heartbeats.
            requests: {cpu: 250m, memory: 256Mi}
            # See docs/sizing.md, "Peak memory". Raise the request as the state grows.
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /etc/zmqraft, readOnly: true}
            - {name: keys, mountPath: /etc/zmqraft/keys, readOnly: true}
            - {name: data, mountPath: /var/lib/tickets}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: config
          configMap: {name: tickets-config}
        - name: keys
          # 288 is 0440 in octal. A peer refuses a key that everyone can read, which is the default.
          secret: {secretName: tickets-keys, defaultMode: 288}
        - name: tmp
          # Commands such as `zmqraft state` download the cluster's history to a temporary file.
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
