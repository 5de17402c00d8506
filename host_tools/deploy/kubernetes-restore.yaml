# A new volume for the first pod of kubernetes.yaml, and a pod in which a backup is restored into it.
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-shoal-0
spec:
  accessModes: [ReadWriteOncePod]
  resources:
    requests:
      storage: 4Gi
---
apiVersion: v1
kind: Pod
metadata:
  name: shoal-restore
spec:
  automountServiceAccountToken: false
  enableServiceLinks: false
  terminationGracePeriodSeconds: 1
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile:
      type: RuntimeDefault
  containers:
    - name: shoal
      image: shoal:0.11.0
      command: [sleep, infinity]
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop: [ALL]
      volumeMounts:
        - {name: data, mountPath: /var/lib/shoal}
        - {name: upload, mountPath: /upload}
  volumes:
    - name: data
      persistentVolumeClaim: {claimName: data-shoal-0}
    - name: upload
      emptyDir: {}
