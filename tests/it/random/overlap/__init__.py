"""The random test's second mode: operators' steps and faults overlap while an app works.

In reading order: `run` plans the rounds, `operators` and `faults` have the steps, `workload` plays the devices and the
server of `app.js`, and `checks` judges the outcome. `cluster` has the nodes, `deployments` the app's versions,
`moments` the restores to a time, and `threads` the waits.
"""
