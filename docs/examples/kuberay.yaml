# A Ray cluster on which the store "jobs" survives the loss of any pod or node; docs/operations/kubernetes.md explains it.
# Replace: the image (Ray and raft-actors installed) and the storage class.
apiVersion: ray.io/v1
kind: RayCluster
metadata:
  name: ray
spec:
  rayVersion: "2.61.0"
  authOptions:
    mode: token # KubeRay makes it and gives it to all pods; Ray starts no node without one
  headGroupSpec:
    rayStartParams:
      num-cpus: "0"
    template:
      spec:
        containers:
          - name: ray-head
            image: &image registry.example.com/ray-with-raft-actors:1
            lifecycle:
              postStart: # the store starts with the head, each time: a new head knows no actors
                exec:
                  command:
                    - /bin/sh
                    - -c
                    - >-
                      (until raft-kv --name jobs start
                      --placement raft=a --placement raft=b --placement raft=c;
                      do sleep 5; done) >/proc/1/fd/1 2>&1 &
  workerGroupSpecs:
    # One group for each member: replicas of one group would share a claim, or have none that outlives them.
    - groupName: raft-a
      replicas: 1
      minReplicas: 1
      maxReplicas: 1
      rayStartParams: {}
      labels: # Ray's, which --placement names. Without them, members could go to pods without a volume
        raft: a
      template:
        metadata: &member
          labels:
            raft-actors: member
        spec:
          terminationGracePeriodSeconds: 60 # Ray drains for 30 s, which is all of Kubernetes' default
          affinity: &apart
            podAntiAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - topologyKey: kubernetes.io/hostname # one member on each machine; or topology.kubernetes.io/zone
                  labelSelector:
                    matchLabels:
                      raft-actors: member
          securityContext: &user
            runAsUser: 1000
            fsGroup: 1000
            fsGroupChangePolicy: OnRootMismatch # or each start of the pod opens the data to the group
          containers: &containers
            - name: ray-worker
              image: *image
              env:
                - name: RAFT_ACTORS_HOME # the default directory is lost with the container
                  value: /raft/data
                - name: RAY_worker_niceness # at Ray's 15, a busy driver would starve a lock's holder
                  value: "0"
              volumeMounts:
                - name: raft
                  mountPath: /raft
          volumes:
            - name: raft
              persistentVolumeClaim:
                claimName: raft-a
    - groupName: raft-b
      replicas: 1
      minReplicas: 1
      maxReplicas: 1
      rayStartParams: {}
      labels:
        raft: b
      template:
        metadata: *member
        spec:
          terminationGracePeriodSeconds: 60
          affinity: *apart
          securityContext: *user
          containers: *containers
          volumes:
            - name: raft
              persistentVolumeClaim:
                claimName: raft-b
    - groupName: raft-c
      replicas: 1
      minReplicas: 1
      maxReplicas: 1
      rayStartParams: {}
      labels:
        raft: c
      template:
        metadata: *member
        spec:
          terminationGracePeriodSeconds: 60
          affinity: *apart
          securityContext: *user
          containers: *containers
          volumes:
            - name: raft
              persistentVolumeClaim:
                claimName: raft-c
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: raft-a
spec:
  accessModes: [ReadWriteOnce]
  storageClassName: standard # of local or block storage; no NFS
  resources:
    requests:
      storage: 10Gi
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: raft-b
spec:
  accessModes: [ReadWriteOnce]
  storageClassName: standard
  resources:
    requests:
      storage: 10Gi
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: raft-c
spec:
  accessModes: [ReadWriteOnce]
  storageClassName: standard
  resources:
    requests:
      storage: 10Gi
