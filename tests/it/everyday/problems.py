"""The everyday problems, each with what the report's first section must and must not say."""
import collections
import datetime

import installation
import meters
from utility import wait

Problem = collections.namedtuple("Problem", "cause symptom about blames says never")
PROBLEMS = {}


def problem(symptom=None, *, about, says, blames=None, never=()):
    """`symptom` is what clients must get, as proof that the problem took place. The others are regular expressions,
    each for one line of the section. Every lasting change in a headline must match `about`. `blames` is the change
    that the report must give as the cause; it may give no other."""
    def declare(cause):
        PROBLEMS[cause.__name__.replace("_", "-")] = Problem(cause, symptom, about, blames, says, never)
        return cause
    return declare


@problem("reading 401", about="`meters`",
         says=["^# .*fleet `meters`.*no key of the fleet.* has signed"],
         never=["a token that this cluster does not know"])
def unknown_key(utility):
    """New meters are signed with a key that their fleet lacks. An unused token was removed just before."""
    installation.make_key(utility, "second")
    utility.command("token", "rm", "old-laptop")
    wait(10)
    for meter in meters.add(utility, 4, "second"):
        meter.start()


@problem(about="`tariff`", says=["Version 2 of document `tariff` is staged for .*365 days ahead"],
         never=["What has changed for clients"])
def wrong_year(utility):
    """A tariff that should hold in a minute is staged for a year later."""
    start = datetime.datetime.now(datetime.timezone.utc) + datetime.timedelta(days=365, minutes=1)
    utility.admin.ask("PUT", f"/v1/documents/tariff?from={start:%Y-%m-%dT%H:%M:%SZ}",
                      {"cents": 34, "note": utility.planted.text("document")})


@problem(about="`(online|meters|commands|billing|readings|erp|tariff)`",
         says=["^# .*`online`.* fell from 12 to 6"], never=["`meters`.* stopped"])
def silent_devices(utility):
    """Six of twelve meters fall silent."""
    for meter in utility.meters[:6]:
        meter.is_on = False


@problem("booking given up", about="`bookings`",
         says=["^# .*`bookings`.*`booking`.*412", "One key .*stands out", "compete for one key"])
def contended_key(utility):
    """Eight desks that had a calendar each now compete for one strong key, and give up bookings."""
    utility.mistakes.add("one calendar")


@problem("settings 404", about="`settings`", blames="bucket `settings`: ttl from none to 5s",
         says=["^# .*`settings`.*`meters`.*no such key"])
def short_lifetime(utility):
    """The admin gives the settings a TTL of 5s instead of 5d, so they are gone when most meters ask."""
    utility.command("bucket", "set", "settings", "--ttl", "5s")


@problem("empty search", about="`stations`", blames="source `?stations",
         says=["Queries .*`stations`.*empty.*`town`", "“town” is gone, “municipality” is new"])
def renamed_column(utility):
    """The source's file renames the indexed column. Each run succeeds, and no search finds anything."""
    utility.mistakes.add("renamed column")


@problem(about="`commands`",
         # Without a word on groups, it reads as if the workers had died.
         says=["`commands`.* stopped", "`commands`.* wait", r"\bgroups?\b"], never=["`dispatch`.* (stopped|fell)"])
def wrong_group(utility):
    """The dispatcher now writes ids in capitals, so commands wait in groups from which no meter takes."""
    utility.mistakes.add("capital groups")


@problem("quote 404", about="`quotes`",
         # Misses also come from short lifetimes and changing sources, which have other remedies.
         says=["^# .*`quotes`.*`portal`.*no cached result", r"\bids\b|\b(same|new) id\b"])
def useless_cache(utility):
    """The portal now puts the time into the ids of its cached results, so it computes each one again."""
    utility.mistakes.add("time in cache ids")


@problem("stations 307", about="`routes`|[Rr]out(ed|ing)", blames="`routes`|routing table",
         says=["`meters`.*redirected.*http://127.0.0.1.* rose"])
def mistyped_route(utility):
    """A new routing table misspells a path, so its catch-all rule sends meters to the portal instead of their data."""
    installation.put_routes(utility, "/station/*")


@problem("app 422", about=r"\bapp\b", blames="deploys app `billing` 1.1.0",
         says=["^# .*app.*`meters`.*422"])
def strict_app(utility):
    """A new version of the app wants a field that the meters do not send. It answers 422, and never throws."""
    installation.deploy_app(utility, "1.1.0", "wh")
