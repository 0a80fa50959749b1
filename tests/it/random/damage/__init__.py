"""The damage campaign: files of real nodes are damaged, an admin follows the manual, and the site goes on working.

In reading order: `run` plays the rounds, and `lone`, `members` and `restores` have their scenarios. `workload` fills a
site and uses it after the repair, through the kinds of `buckets`; `traffic` keeps requests running meanwhile. `disk`
damages files, and `exposure` works out what that may cost. `admin` repairs, and `losses` holds what the product reported
as lost. `checks` compares the site with the `model`. `site` has the nodes, and `round` ties one round's parts together.
"""
