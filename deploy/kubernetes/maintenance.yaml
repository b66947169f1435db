# A pod with the volume of a stopped member, for a restore or a recovery. It is not part of the kustomization. See
# deploy/README.md.
apiVersion: v1
kind: Pod
metadata:
  name: maintenance
  namespace: millpond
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
    seccompProfile: { type: RuntimeDefault }
  containers:
    - name: millpond
      # Set this to the members' image.
      image: millpond:0.8.0
      command: [sleep, infinity]
      envFrom:
        - secretRef: { name: millpond-backup, optional: true }
      resources:
        limits: { memory: 1Gi }
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: { drop: [ALL] }
      volumeMounts:
        - { name: data, mountPath: /var/lib/millpond }
        - { name: secret, mountPath: /var/lib/millpond-secret, readOnly: true }
  volumes:
    - name: data
      # For a recovery, set this to the survivor's claim.
      persistentVolumeClaim: { claimName: data-millpond-0 }
    - name: secret
      secret: { secretName: millpond-cluster, defaultMode: 0440, optional: true }
