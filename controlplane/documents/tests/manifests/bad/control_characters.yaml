apiVersion: v1
kind: Service
metadata: {name: a, labels: {"x\ny": 1}}
spec: {"po\nrts": [], "\e[31m": 1}
"\0": "\n"
