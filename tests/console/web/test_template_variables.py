"""Django renders an unknown variable as empty, so a misspelled name would go unnoticed.

This check reads the sources, so it also covers conditions and branches that no test renders. It
finds names that nothing defines, but not a valid name that is used on the wrong page."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from django.apps import apps
from django.contrib.messages import Message
from django.core.paginator import Page
from django.forms import BoundField, Form
from django.http import HttpRequest, QueryDict

pytestmark = pytest.mark.integration

REPOSITORY = Path(__file__).parents[3]
PACKAGES = ("console", "kvserver/admin", "kvserver/backup", "kvserver/client", "kvserver/proto")
DEFINITION = re.compile(r"""(?:def |")(\w+)[("]|\b(\w+)(?:=| = |: )""")
"""A function, a string such as a dictionary's key, an assignment or a field."""
BINDING = re.compile(r"(\w+)=(?!=)| as (\w+)|^for (.+?) in ")
TAG = re.compile(r"{% (.+?) %}")
NOT_A_VARIABLE = re.compile(r""""[^"]*"|'[^']*'|\|\w+|\w+=(?!=)""")
TAGS_WITHOUT_VARIABLES = {"block", "endblock", "load", "autoescape"}
KEYWORDS = {"and", "as", "in", "is", "not", "only", "or", "with", "None", "True", "False"}
FROM_DJANGO = {"forloop", "counter", "super", "paginator", "cleaned_data", "is_bound"}
"""Names that Django sets at run time."""
LIBRARY_OBJECTS = (BoundField, Form, HttpRequest(), Message, Page, QueryDict, str)


def used_names(template: str) -> set[str]:
    """The variables and attributes that a template reads."""
    expressions = re.findall(r"{{(.+?)}}", template)
    for tag in TAG.findall(template):
        name, _, arguments = tag.partition(" ")
        if name not in TAGS_WITHOUT_VARIABLES:
            expressions.append(arguments)
    text = " ".join(NOT_A_VARIABLE.sub(" ", expression) for expression in expressions)
    return set(re.findall(r"\b[A-Za-z]\w*", text)) - KEYWORDS


def matched_names(pattern: re.Pattern[str], texts: list[str]) -> set[str]:
    matches = {"".join(groups) for text in texts for groups in pattern.findall(text)}
    return {name for match in matches for name in match.split(", ")}


def test_names_are_found_in_conditions_attributes_and_arguments() -> None:
    template = '{% if a.b and not c %}{{ d|default:e }}{% include "x" with y=f %}{% endif %}'
    assert used_names(template) == set("abcdef")


def test_every_name_in_a_template_is_defined() -> None:
    templates = {path: path.read_text() for path in (REPOSITORY / "templates").rglob("*.html")}
    paths = [path for name in PACKAGES for path in (REPOSITORY / name).rglob("*.py*")]
    sources = [path.read_text() for path in paths if path.suffix in (".py", ".pyi")]
    tags = TAG.findall("\n".join(templates.values()))
    defined = matched_names(DEFINITION, sources) | matched_names(BINDING, tags)
    defined |= FROM_DJANGO
    for source in (*apps.get_models(), *LIBRARY_OBJECTS):
        defined.update(dir(source))
    unknown = [
        f"{path.relative_to(REPOSITORY)}: {name}"
        for path, template in templates.items()
        for name in used_names(template) - defined
    ]
    assert not unknown, "\n".join(unknown)
