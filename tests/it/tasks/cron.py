"""The ticks of 2024, found by walking through the year on the system's zone data. Shares no code with the product."""

import json
from datetime import datetime, timedelta, timezone
from zoneinfo import ZoneInfo

ZONES = """UTC Europe/Stockholm Europe/London Europe/Dublin America/New_York America/Los_Angeles America/St_Johns
America/Havana America/Santiago America/Nuuk Atlantic/Azores Africa/Cairo Africa/Casablanca Asia/Beirut Asia/Almaty
Asia/Kathmandu Australia/Sydney Australia/Lord_Howe Pacific/Chatham Antarctica/Troll""".split()
FIXED_TIMES = {
    "0 2 * * *": lambda t: (t.hour, t.minute) == (2, 0),
    "30 0-3,23 * * *": lambda t: t.minute == 30 and t.hour in (0, 1, 2, 3, 23),
    "0 0-23/2 * * 7": lambda t: t.minute == 0 and t.hour % 2 == 0 and t.isoweekday() == 7,
    "0 3 1 * */1": lambda t: (t.day, t.hour, t.minute) == (1, 3, 0),
    "0 3 */1 * 1": lambda t: (t.isoweekday(), t.hour, t.minute) == (1, 3, 0),
    "0 3 */2 * 1": lambda t: (t.day % 2, t.isoweekday(), t.hour, t.minute) == (1, 1, 3, 0),
    "0 3 1-31/2 * 1": lambda t: (t.hour, t.minute) == (3, 0) and (t.day % 2 == 1 or t.isoweekday() == 1),
    "45 8-18/5 * * mon-FRI": lambda t: t.minute == 45 and t.hour in (8, 13, 18) and t.isoweekday() < 6,
    "0 0 13,31 * 5": lambda t: (t.hour, t.minute) == (0, 0) and (t.day in (13, 31) or t.isoweekday() == 5),
    "15 23 29 feb *": lambda t: (t.month, t.day, t.hour, t.minute) == (2, 29, 23, 15),
    "@monthly": lambda t: (t.day, t.hour, t.minute) == (1, 0, 0),
}
# These are due whenever the wall clock shows a matching time: twice in a repeated hour, never in a skipped one.
WILDCARDS = {
    "*/15 * * * 7": lambda t: t.isoweekday() == 7,
    "*/30 2 * * *": lambda t: t.hour == 2 and t.minute % 30 == 0,
    "30 */2 * * 6,7": lambda t: t.minute == 30 and t.hour % 2 == 0 and t.isoweekday() > 5,
    "@hourly": lambda t: t.minute == 0,
}
STEP = timedelta(minutes=15)

cases = []
for zone in ZONES:
    ticks = {cron: set() for cron in FIXED_TIMES | WILDCARDS}
    now = datetime(2024, 1, 1, tzinfo=timezone.utc)
    reached = now.astimezone(ZoneInfo(zone)).replace(tzinfo=None)
    while (now := now + STEP).year == 2024:
        # A fixed time is due when the wall clock first shows it or something later.
        wall = now.astimezone(ZoneInfo(zone)).replace(tzinfo=None)
        while reached < wall:
            reached += STEP
            for cron, matches in FIXED_TIMES.items():
                if matches(reached):
                    ticks[cron].add(int(now.timestamp()) * 1000)
        for cron, matches in WILDCARDS.items():
            if matches(wall):
                ticks[cron].add(int(now.timestamp()) * 1000)
    cases += [(zone, cron, sorted(found)) for cron, found in ticks.items()]
print(json.dumps(cases))
