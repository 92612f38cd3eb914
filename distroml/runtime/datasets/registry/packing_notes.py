"""Summarizes, for the user, a preparation that packed whole documents or chats."""

from __future__ import annotations

from collections import Counter

from distroml.common.text.quantities import counted, first_of
from distroml.model.datasets import task_jobs as tasks

BORDERS = "Call a model of transformers with use_cache=False and no attention_mask, or attention crosses document boundaries."
MAX_NAMED_ROLES = 4


def packing_notes(how: tasks.Preparation, tally: Counter[str]) -> list[str]:
    noun, notes = "chat" if how.chat else "document", []
    if tokens := tally[tasks.TOKENS]:
        padding = tally[tasks.PADDING] / (tokens + tally[tasks.PADDING])
        notes.append(
            f"Packed {counted(tally[tasks.DOCUMENTS], noun)} with {counted(tokens, 'token')}, of which "
            f"{tally[tasks.LEARNED]:,} are learned. Padding fills {100 * padding:.1f} % of the samples."
        )
        notes.append(BORDERS)
    if count := tally[tasks.REWRITTEN]:
        notes.append(
            f"Split where the template rewrites earlier turns: {counted(count, noun)}. Each part counts as a chat."
        )
    if count := tally[tasks.EMPTY]:
        why = "without an answer to learn (role assistant)" if how.chat else "without text"
        notes.append(f"Left out: {counted(count, noun)} {why}.")
    if count := tally[tasks.TOO_LONG]:
        done = {"drop": "Left out", "truncate": "Truncated"}.get(how.too_long or "", "Split")
        context = counted(how.context or tasks.DEFAULT_CONTEXT, "token")
        lost = f", by {counted(tally[tasks.CUT_OFF], 'token')}" if tally[tasks.CUT_OFF] else ""
        notes.append(f"{done}: {counted(count, noun)} of more than {context}{lost}.")
    if count := tally[tasks.CUT_EMPTY]:
        notes.append(f"Left out of these: {count:,} whose first answer was cut off altogether.")
    return notes + _role_notes(tally)


def _role_notes(tally: Counter[str]) -> list[str]:
    def listed(prefix: str) -> str:
        keys = sorted(
            (key for key in tally if key.startswith(prefix)), key=lambda key: (-tally[key], key)
        )
        roles = [f"{key.removeprefix(prefix)} in {counted(tally[key], 'chat')}" for key in keys]
        return first_of(roles, MAX_NAMED_ROLES)

    notes = []
    if respelled := listed(tasks.ROLE_READ_AS):
        notes.append(f"Read the role {respelled}.")
    if unknown := listed(tasks.UNKNOWN_ROLE):
        notes.append(
            f"Unknown roles: {unknown}. The template gets such messages unchanged, and they do not count as answers. "
            "If they are, give them the role assistant with a --transform."
        )
    return notes
