# What people write for a shell, without one.
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: one-word}
spec: {schedule: '@daily', startingDeadlineSeconds: 0, command: {argv: ['/usr/bin/backup --all']}}
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: pipe}
spec: {schedule: '@daily', command: {argv: [du, /srv, '|', sort]}}
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: shell}
spec: {schedule: '@daily', command: {argv: [sh, -c, 'du /srv | sort']}}
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: option}
spec: {schedule: '@daily', command: {argv: [cut, -d, '|', -f1, /etc/motd]}}
---
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: find}
spec: {schedule: '@daily', command: {argv: [find, /tmp, -exec, rm, '{}', ';']}}
