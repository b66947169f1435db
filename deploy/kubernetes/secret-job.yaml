# Creates the cluster's secret and its admin token unless they exist. The members wait for them. If you manage secrets
# yourself, leave this file out, and create `millpond-cluster` with the keys `secret` and `admin-token`, made as below.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: millpond-secret
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: millpond-secret
rules:
  - { apiGroups: [""], resources: [secrets], verbs: [create] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: millpond-secret
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: millpond-secret }
subjects:
  - { kind: ServiceAccount, name: millpond-secret }
---
apiVersion: batch/v1
kind: Job
metadata:
  name: millpond-secret
spec:
  # A job cannot be changed, so it must be gone before another image is applied.
  ttlSecondsAfterFinished: 60
  template:
    spec:
      serviceAccountName: millpond-secret
      restartPolicy: OnFailure
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: create
          image: millpond
          command: [sh, -ec]
          args:
            - |
              cd /var/run/secrets/kubernetes.io/serviceaccount
              secret=$(head -c 32 /dev/urandom | base64)
              admin=mp_$(head -c 32 /dev/urandom | basenc --base64url | tr -d =)
              status=$(curl -sS --max-time 30 --cacert ca.crt -o /dev/null -w '%{http_code}' \
                  -H @/dev/fd/3 -H 'Content-Type: application/json' -d @- \
                  "https://kubernetes.default.svc/api/v1/namespaces/$(cat namespace)/secrets" 3<<HEADER <<BODY
              Authorization: Bearer $(cat token)
              HEADER
              {"metadata": {"name": "millpond-cluster"}, "stringData": {"secret": "$secret", "admin-token": "$admin"}}
              BODY
              )
              echo "the API server responded with $status"
              test "$status" = 201 || test "$status" = 409
          resources:
            requests: { cpu: 10m, memory: 32Mi }
            limits: { memory: 32Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
