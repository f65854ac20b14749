# Serves a GGUF model with llama.cpp, as an OpenAI-compatible endpoint. See docs/guides/serve.md, which fills in the two words in capitals.
apiVersion: apps/v1
kind: Deployment
metadata: {name: llama}
spec:
  replicas: 3
  selector:
    matchLabels: {app: llama}
  template:
    metadata:
      labels: {app: llama}
    spec:
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 65532, seccompProfile: {type: RuntimeDefault}}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: llama}
      containers:
        - name: server
          image: ghcr.io/ggml-org/llama.cpp:server
          args: [--model, "/model/MODEL_FILE", --alias, model, --host, 0.0.0.0, --port, "8080"]
          env:
            - name: LLAMA_API_KEY
              valueFrom:
                secretKeyRef: {name: llama, key: api-key}
          ports:
            - {name: http, containerPort: 8080}
          # The server answers 503 until it has loaded the model, and needs no key here.
          readinessProbe:
            httpGet: {port: http, path: /health}
            periodSeconds: 2
          # The Service needs a moment to stop sending requests to a pod that is deleted.
          lifecycle:
            preStop:
              sleep: {seconds: 5}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: model, mountPath: /model}
      volumes:
        - name: model
          image:
            reference: "MODEL_IMAGE"
            # With `IfNotPresent`, any pod of the node could mount a gated model.
            pullPolicy: Always
---
apiVersion: v1
kind: Service
metadata: {name: llama}
spec:
  selector: {app: llama}
  ports:
    - {name: http, port: 80, targetPort: http}
