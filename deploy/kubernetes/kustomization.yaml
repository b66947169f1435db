# A cluster of three brokers. See deploy/README.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: millpond

resources:
  - namespace.yaml
  - secret-job.yaml
  - services.yaml
  - statefulset.yaml
  - disruption-budget.yaml

# The name ends in a hash of the file, so a change restarts the members one at a time.
configMapGenerator:
  - name: millpond
    files: [millpond.toml]

images:
  - name: millpond
    # Set these to where you have pushed the image.
    newName: millpond
    newTag: 0.8.0
