# A continuous backup of the cluster of nokv.yaml in object storage, and its daily pruning. First create its Secret:
#   kubectl create secret generic nokv-backup --from-env-file=backup.env
# backup.env sets BACKUP_LOCATION=s3://BUCKET/PATH and the AWS_* variables, and may override the ConfigMap below.
# The files of the optional Secret nokv-backup-keys appear in /etc/nokv-backup:
#   kubectl create secret generic nokv-backup-keys --from-file=client.key --from-file=encryption.key
apiVersion: v1
kind: ConfigMap
metadata:
  name: nokv-backup
data:
  # With keys: nokv+curve://?topology=/etc/nokv/topology.json&key=/etc/nokv-backup/client.key
  NOKV_URL: nokv://?topology=/etc/nokv/topology.json
  BACKUP_KEEP: 7d
  # Options of both commands, such as: --encryption-key-file /etc/nokv-backup/encryption.key
  BACKUP_OPTIONS: ""
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: nokv-backup
spec:
  replicas: 1
  strategy: {type: Recreate} # a backup has one follower at a time
  selector:
    matchLabels: {app: nokv-backup}
  template:
    metadata:
      labels: {app: nokv-backup}
    spec:
      enableServiceLinks: false # variables such as NOKV_PORT would look like settings
      securityContext: {runAsNonRoot: true, runAsUser: 6658, fsGroup: 6658, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: nokv-backup
          image: nokv:latest
          imagePullPolicy: IfNotPresent
          command:
            - sh
            - -fuc
            - exec nokv-node backup "$BACKUP_LOCATION" --follow --metrics-addr 0.0.0.0:6390 $BACKUP_OPTIONS
          envFrom: [{configMapRef: {name: nokv-backup}}, {secretRef: {name: nokv-backup}}]
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          ports:
            - {name: metrics, containerPort: 6390}
          livenessProbe:
            httpGet: {path: /metrics, port: metrics}
            periodSeconds: 30
            timeoutSeconds: 10
            failureThreshold: 10
          resources:
            requests: {cpu: 500m, memory: 512Mi}
          volumeMounts:
            - {name: keys, mountPath: /etc/nokv-backup}
            - {name: tmp, mountPath: /tmp}
            - {name: topology, mountPath: /etc/nokv}
      volumes:
        - {name: keys, secret: {secretName: nokv-backup-keys, optional: true, defaultMode: 0400}}
        - {name: tmp, emptyDir: {}}
        - {name: topology, configMap: {name: nokv-topology}}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: nokv-backup-prune
spec:
  schedule: "0 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        metadata:
          labels: {app: nokv-backup-prune}
        spec:
          restartPolicy: Never
          enableServiceLinks: false # variables such as NOKV_PORT would look like settings
          securityContext: {runAsNonRoot: true, runAsUser: 6658, fsGroup: 6658, seccompProfile: {type: RuntimeDefault}}
          containers:
            - name: nokv-backup-prune
              image: nokv:latest
              imagePullPolicy: IfNotPresent
              command:
                - sh
                - -fuc
                - exec nokv-node backup "$BACKUP_LOCATION" --prune "$BACKUP_KEEP" $BACKUP_OPTIONS
              envFrom: [{configMapRef: {name: nokv-backup}}, {secretRef: {name: nokv-backup}}]
              securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
              resources:
                requests: {cpu: 500m, memory: 512Mi}
              volumeMounts:
                - {name: keys, mountPath: /etc/nokv-backup}
                - {name: tmp, mountPath: /tmp}
          volumes:
            - {name: keys, secret: {secretName: nokv-backup-keys, optional: true, defaultMode: 0400}}
            - {name: tmp, emptyDir: {}}
