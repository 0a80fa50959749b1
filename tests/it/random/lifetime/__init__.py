"""The random test's third mode: the life of a site that an earlier release has filled.

In reading order: `run` has the phases, `stock` the old data, `traffic` the devices, `upgrade` the change of release,
and `usage` the samples of memory, files and disk. `site` has the nodes. The app and its checks are those of `overlap`.
"""
