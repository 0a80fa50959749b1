"""Answers queries on the airports with SQLite. The argument is a JSON file with the CSV text, the changes and the queries."""

import csv
import io
import json
import sqlite3
import sys

with open(sys.argv[1], encoding="utf-8") as file:
    job = json.load(file)
COLUMNS = {"country": "TEXT", "name": "TEXT", "elevation": "REAL", "lat": "REAL"}
db = sqlite3.connect(":memory:")
db.execute(f"CREATE TABLE airports (icao TEXT PRIMARY KEY, {', '.join(f'{name} {kind}' for name, kind in COLUMNS.items())})")
for key, row in [(row["icao"], row) for row in csv.DictReader(io.StringIO(job["csv"]))] + job["changes"]:
    db.execute("DELETE FROM airports WHERE icao = ?", [key])
    if row is not None:
        db.execute("INSERT INTO airports VALUES (?, ?, ?, ?, ?)", [key] + [row.get(name) for name in COLUMNS])


def answer(query):
    column, order = query.get("index", "icao"), "DESC" if query.get("reverse") else "ASC"
    tests = {"equals": f"{column} = ?", "starts": f"instr({column}, ?) = 1", "from": f"{column} >= ?", "before": f"{column} < ?", "prefix": "instr(icao, ?) = 1"}
    given = [name for name in tests if name in query]
    where = [f"typeof({column}) = '{COLUMNS.get(column, 'TEXT').lower()}'"] + [tests[name] for name in given]
    sql = f"SELECT icao FROM airports WHERE {' AND '.join(where)} ORDER BY {column} {order}, icao {order} LIMIT {job['most']}"
    return [key for (key,) in db.execute(sql, [query[name] for name in given])]


json.dump([answer(query) for query in job["queries"]], sys.stdout)
