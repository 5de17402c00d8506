---
# The entry point for clients. Any node accepts any request. The nodes reach each other only through NATS.
apiVersion: v1
kind: Service
metadata:
  name: shoal-jetstream
  labels: {app.kubernetes.io/name: shoal-jetstream}
spec:
  selector: {app.kubernetes.io/name: shoal-jetstream}
  ports:
    - name: http
      port: 4589
      targetPort: http
---
# One node is enough to serve, but a new node needs time to download its copy.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shoal-jetstream
  labels: {app.kubernetes.io/name: shoal-jetstream}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: shoal-jetstream}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shoal-jetstream
  labels: {app.kubernetes.io/name: shoal-jetstream}
spec:
  replicas: 3
  minReadySeconds: 10
  # This is longer than the startup probe allows, so that a large download does not fail the rollout.
  progressDeadlineSeconds: 2400
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels: {app.kubernetes.io/name: shoal-jetstream}
  template:
    metadata:
      labels: {app.kubernetes.io/name: shoal-jetstream}
    spec:
      automountServiceAccountToken: false
      # The service would make variables that begin with SHOAL_, which mean nothing to shoald.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      # This is a preference. A requirement would leave no machine for the additional pod of a rolling update.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: shoal-jetstream}
      containers:
        - name: shoald
          image: shoal:0.11.0
          ports:
            - name: http
              containerPort: 4589
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            - name: SHOAL_NODE_ID
              value: $(POD_NAME)
            - name: SHOAL_DATA_DIR
              value: /var/lib/shoal
            # The other nodes give this IPv4 address to clients.
            - name: SHOAL_ADVERTISE
              value: $(POD_IP):4589
            - name: SHOAL_MODE
              value: jetstream
            # The name of the log. Each log needs its own Deployment and Service.
            - name: SHOAL_CLUSTER_ID
              value: default
            - name: SHOAL_NATS_SERVERS
              value: tls://nats:4222
            # The monitoring port of every NATS server. A node starts only when these show that NATS syncs each write.
            - name: SHOAL_NATS_MONITOR_URLS
              value: http://nats-0.nats-headless:8222,http://nats-1.nats-headless:8222,http://nats-2.nats-headless:8222
            - name: SHOAL_NATS_CREDENTIALS_FILE
              value: /etc/shoal/nats/shoal.creds
            - name: SHOAL_NATS_CA_FILE
              value: /etc/shoal/nats/ca.pem
            - name: SHOAL_LOG_FORMAT
              value: json
            # For `kubectl exec deploy/shoal-jetstream -- shoal ...`.
            - name: SHOAL_URL
              value: http://$(POD_IP):4589
          lifecycle:
            # Keep serving until the service has stopped sending new connections to this pod.
            preStop:
              exec:
                command: [sleep, "5"]
          # A new node downloads the latest copy of the databases. This allows 30 minutes.
          startupProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 360
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 3
          # The limits are generous, because a restart repairs neither NATS nor a disk that hangs.
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            requests: {cpu: 500m, memory: 256Mi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: cache
              mountPath: /var/lib/shoal
            - name: nats
              mountPath: /etc/shoal/nats
              readOnly: true
      volumes:
        # The cache is deleted with its pod. An emptyDir would hide its size limit from the node, and the pod would be
        # evicted without a warning that the disk is filling up.
        - name: cache
          ephemeral:
            volumeClaimTemplate:
              spec:
                accessModes: [ReadWriteOnce]
                resources:
                  requests:
                    storage: 16Gi
        - name: nats
          secret:
            secretName: shoal-nats
            defaultMode: 0440
            items:
              - {key: shoal.creds, path: shoal.creds}
              - {key: ca.pem, path: ca.pem}
