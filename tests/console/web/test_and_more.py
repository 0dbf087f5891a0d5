"""The template tag that says how many items a list omits."""

import pytest
from django.template import Context, Template


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("names 3", ""),
        ("names 4", ""),
        ("0", ""),
        ("names 2", "and 1 more"),
        ("names 2 noun='user'", "and 1 more user"),
        ("7 noun='key'", "and 7 more keys"),
        ("7 5 url=url", 'and <a href="/?a=1&amp;b=2">2 more</a>'),
    ],
)
def test_and_more_counts_omitted_items_and_marks_them(arguments: str, expected: str) -> None:
    context = Context({"names": ["a", "b", "c"], "url": "/?a=1&b=2"})
    html = Template(f"{{% and_more {arguments} %}}").render(context)
    assert html == (expected and f' <span class="muted" data-incomplete>{expected}</span>')
