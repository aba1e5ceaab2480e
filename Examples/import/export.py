#!/usr/bin/env python3
"""Prints your users' notifications from Knock or Novu as the JSON lines that `needletail import` reads.

    API_KEY=… KNOCK_FEED_ID=… export.py knock <users.txt >notifications.jsonl
    API_KEY=… export.py novu <users.txt >notifications.jsonl

users.txt has one user's id on each line. API_KEY is the service's secret key.
Set API_URL for another address, such as https://eu.api.novu.co or your own Novu. Needs `pip install httpx`.
"""

import html
import json
import os
import re
import sys
import time
from urllib.parse import quote

import httpx

ATTEMPTS_MAX = 10


def setting(name):
    return os.environ.get(name) or sys.exit(f"Set {name}: see the first lines of {sys.argv[0]}")


def get(api, path, query):
    """Waits while the service limits the rate. Any other error ends the export, so that no user is left out unnoticed."""
    for _ in range(ATTEMPTS_MAX):
        reply = api.get(path, params=query)
        if reply.status_code != 429:
            break
        time.sleep(float(reply.headers.get("Retry-After", 5)))
    if not reply.is_success:
        sys.exit(f"The export is incomplete: {reply.url} answered {reply.status_code} {reply.text}")
    return reply.json()


def state_of(is_archived, is_read):
    if is_archived:
        return "archived"
    return "read" if is_read else "unread"


def plain_text(markup):
    return html.unescape(re.sub(r"<[^>]*>", "", markup)).strip()


def from_knock(user_id, item):
    blocks = {block["name"]: block.get("rendered") for block in item["blocks"]}
    return {
        "key": user_id,
        "value": {"title": plain_text(blocks["body"]), "navigate": blocks.get("action_url") or None},
        "id": item["id"],
        "state": state_of(item.get("archived_at"), item.get("read_at")),
        "time": item["inserted_at"],
    }


def from_novu(user_id, item):
    redirect = item.get("redirect") or {}
    return {
        "key": user_id,
        "value": {"title": item.get("subject") or item["body"], "body": item["body"], "navigate": redirect.get("url")},
        "id": item["id"],
        "state": state_of(item["isArchived"], item["isRead"]),
        "time": item["createdAt"],
    }


def knock_entries(api, user_id):
    path = f"/v1/users/{quote(user_id, safe='')}/feeds/{setting('KNOCK_FEED_ID')}"
    query = {"archived": "include", "page_size": 50}
    while True:
        page = get(api, path, query)
        for item in page["entries"]:
            yield from_knock(user_id, item)
        if not page["page_info"]["after"]:
            return
        query["after"] = page["page_info"]["after"]


def novu_entries(api, user_id):
    path = f"/v2/subscribers/{quote(user_id, safe='')}/notifications"
    query = {"limit": 100}
    while True:
        page = get(api, path, query)
        for item in page["data"]:
            yield from_novu(user_id, item)
        if not page["hasMore"]:
            return
        query["after"] = page["data"][-1]["id"]


if sys.argv[1:] == ["knock"]:
    url, scheme, entries_of = "https://api.knock.app", "Bearer", knock_entries
elif sys.argv[1:] == ["novu"]:
    url, scheme, entries_of = "https://api.novu.co", "ApiKey", novu_entries
else:
    sys.exit(__doc__)

headers = {"Authorization": f"{scheme} {setting('API_KEY')}"}
with httpx.Client(base_url=os.environ.get("API_URL", url), headers=headers, timeout=30) as api:
    for line in sys.stdin:
        if user_id := line.strip():
            for entry in entries_of(api, user_id):
                print(json.dumps(entry))
