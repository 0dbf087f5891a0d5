"""The template tag that says how many items a list omits."""

import pytest
from django.template import Context, Template
from django.utils.html import strip_tags


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("names shown=3", ""),
        ("names shown=4", ""),
        ("0", ""),
        ("names shown=2", "and 1 more"),
        ("names shown=2 noun='user'", "and 1 more user"),
        ("7 noun='key'", "and 7 more keys"),
        ("7 shown=5 url=url", 'and <a href="/?a=1&amp;b=2">2 more</a>'),
    ],
)
def test_and_more_counts_omitted_items_and_marks_them(arguments: str, expected: str) -> None:
    context = Context({"names": ["a", "b", "c"], "url": "/?a=1&b=2"})
    html = Template(f"{{% and_more {arguments} %}}").render(context)
    assert html == (expected and f' <span class="muted" data-incomplete>{expected}</span>')


@pytest.mark.parametrize(("count_max", "expected"), [(2, "a, b and 1 more"), (3, "a, b, c")])
def test_shortened_list_knows_how_many_items_it_omits(count_max: int, expected: str) -> None:
    source = '{% shorten names limit as shown %}{{ shown|join:", " }}{% and_more shown.omitted %}'
    html = Template(source).render(Context({"names": ["a", "b", "c"], "limit": count_max}))
    assert strip_tags(html) == expected
