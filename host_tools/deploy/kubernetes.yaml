# Three nodes as a cluster: see docs/operate/containers.md.
# If you have applied this file from release 0.6 or earlier, first follow the steps of 0.7.0 in CHANGELOG.md.
---
# The nodes discover each other through this service. DNS lists each pod before it is ready, because no pod
# becomes ready until the cluster has formed.
apiVersion: v1
kind: Service
metadata:
  name: shoal-peers
  labels: {app.kubernetes.io/name: shoal}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: shoal}
  ports:
    - name: peers
      port: 4590
      targetPort: peers
---
# The entry point for clients. Any node accepts any request.
apiVersion: v1
kind: Service
metadata:
  name: shoal
  labels: {app.kubernetes.io/name: shoal}
spec:
  selector: {app.kubernetes.io/name: shoal}
  ports:
    - name: http
      port: 4589
      targetPort: http
---
# Two of three nodes must keep running, or nothing can be appended.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shoal
  labels: {app.kubernetes.io/name: shoal}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: shoal}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: shoal
  labels: {app.kubernetes.io/name: shoal}
spec:
  serviceName: shoal-peers
  replicas: 3
  # Start all pods at once, because the first is not ready until the others run.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels: {app.kubernetes.io/name: shoal}
  template:
    metadata:
      labels: {app.kubernetes.io/name: shoal}
    spec:
      automountServiceAccountToken: false
      # A service named shoal would make variables SHOAL_PORT and others, which mean nothing to shoald.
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
      affinity:
        podAntiAffinity:
          # Two pods on one machine would fail together, and the third alone can store nothing.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: shoal}
      containers:
        - name: shoald
          image: shoal:0.11.0
          ports:
            - name: http
              containerPort: 4589
            - name: peers
              containerPort: 4590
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
            - name: SHOAL_PEER_LISTEN
              value: $(POD_IP):4590
            - name: SHOAL_MODE
              value: cluster
            - name: SHOAL_BOOTSTRAP_EXPECT
              value: "3"
            - name: SHOAL_DISCOVERY_METHODS
              value: k8s
            - name: SHOAL_DISCOVERY_K8S_SERVICE
              value: shoal-peers
            - name: SHOAL_TLS_DIR
              value: /etc/shoal/tls
            - name: SHOAL_LOG_FORMAT
              value: json
            # For `kubectl exec shoal-0 -- shoal ...`; give SHOAL_TOKEN there.
            - name: SHOAL_URL
              value: http://$(POD_IP):4589
          # Recovery after a crash reads the whole journal before HTTP responds.
          startupProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 120
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 3
          # The limits are generous, because a restart does not repair a disk that hangs.
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: data
              mountPath: /var/lib/shoal
            # Each pod sees only its own key.
            - name: tls
              mountPath: /etc/shoal/tls
              subPathExpr: $(POD_NAME)
              readOnly: true
      volumes:
        - name: tls
          secret:
            secretName: shoal-tls
            defaultMode: 0440
            items:
              - {key: ca.pem, path: shoal-0/ca.pem}
              - {key: shoal-0.cert.pem, path: shoal-0/cert.pem}
              - {key: shoal-0.key.pem, path: shoal-0/key.pem}
              - {key: ca.pem, path: shoal-1/ca.pem}
              - {key: shoal-1.cert.pem, path: shoal-1/cert.pem}
              - {key: shoal-1.key.pem, path: shoal-1/key.pem}
              - {key: ca.pem, path: shoal-2/ca.pem}
              - {key: shoal-2.cert.pem, path: shoal-2/cert.pem}
              - {key: shoal-2.key.pem, path: shoal-2/key.pem}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOncePod]
        resources:
          requests:
            storage: 4Gi
