apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: millpond
spec:
  serviceName: members
  replicas: 3
  # No member is ready on its own, so all must start together. Updates still restart one at a time.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels:
      app.kubernetes.io/name: millpond
  template:
    metadata:
      labels:
        app.kubernetes.io/name: millpond
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 50
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        # Otherwise every start would make the private keys readable by the group.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: millpond
      containers:
        - name: millpond
          image: millpond
          args:
            - serve
            - --config=/etc/millpond/millpond.toml
            - --listen=$(BIND):7400
            - --api=$(BIND):7480
            - --http=$(BIND):8080
            - --advertise=$(POD).$(DOMAIN)
            - --peer-advertise=$(POD).$(DOMAIN)
            - --seeds=millpond-0.$(DOMAIN),millpond-1.$(DOMAIN),millpond-2.$(DOMAIN)
            - --secret-file=/var/lib/millpond-secret/secret
            - --first-token-file=/var/lib/millpond-secret/admin-token
            - --log-format=json
          envFrom:
            # The AWS_ variables for `backup.to`.
            - secretRef: { name: millpond-backup, optional: true }
          env:
            # Use "[::]" on an IPv6 network.
            - { name: BIND, value: 0.0.0.0 }
            - name: POD
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
            - { name: DOMAIN, value: members.$(NAMESPACE).svc }
            # For commands that are run with `kubectl exec`.
            - { name: MILLPOND_SERVER, value: "millpond://$(POD).$(DOMAIN)" }
            - { name: MILLPOND_TOKEN_FILE, value: /var/lib/millpond-secret/admin-token }
          ports:
            - { name: quic, containerPort: 7400, protocol: UDP }
            - { name: peer, containerPort: 7401, protocol: UDP }
            - { name: api, containerPort: 7480 }
            - { name: metrics, containerPort: 8080 }
          # The services keep routing to a pod for a moment after its deletion begins.
          lifecycle:
            preStop:
              exec: { command: [sleep, "5"] }
          # This path responds during recovery and while a member waits for the others.
          livenessProbe:
            httpGet: { path: /healthz, port: metrics }
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /ready, port: metrics }
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests: { cpu: 500m, memory: 1Gi }
            limits: { memory: 1Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/millpond }
            - { name: config, mountPath: /etc/millpond, readOnly: true }
            - { name: secret, mountPath: /var/lib/millpond-secret, readOnly: true }
      volumes:
        - name: config
          configMap: { name: millpond }
        - name: secret
          secret: { secretName: millpond-cluster, defaultMode: 0440 }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 20Gi }
