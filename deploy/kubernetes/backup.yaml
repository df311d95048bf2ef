# A continuous backup of the cluster of ringkv.yaml to a bucket: see docs/operate/containers.md.

apiVersion: apps/v1
kind: Deployment
metadata:
  name: ringkv-backup
spec:
  replicas: 1
  strategy: {type: Recreate}  # only one backup can hold the folder's lock
  selector:
    matchLabels: {app: ringkv-backup}
  template:
    metadata:
      labels: {app: ringkv-backup}
    spec:
      securityContext:
        runAsNonRoot: true
        runAsUser: 7401
        runAsGroup: 7401
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: backup
          image: ringkv
          command: [kvstore, backup, --every, 10s, --keep-for, 7d, $(FOLDER)]
          envFrom:  # KVSTORE_TOKEN, and the AWS_* variables of the bucket
            - secretRef: {name: ringkv-backup}
          env:
            - name: FOLDER  # such as s3://bucket/ringkv; the pod does not start without it
              valueFrom:
                secretKeyRef: {name: ringkv-backup, key: FOLDER}
            - name: KVSTORE_CERTS
              value: /certs
            - name: KVSTORE_URL
              value: kv://ringkv:7401
          resources:
            requests: {cpu: 250m, memory: 512Mi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: certs, mountPath: /certs, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: certs
          secret:
            secretName: ringkv-certs
            items: [{key: ca.crt, path: ca.crt}]  # without the nodes' private key
        - name: tmp
          emptyDir: {}
