"""Addresses that an agent accepts as members. Needs no cluster."""

from regent_client._members import MAX_MEMBERS, acceptable

ANNOUNCED = ["http://a:1", "http://b:1/", "https://c:1", "d:1", "http://127.0.0.1:1", "http://[::1]:1", "", "ftp://e"]


def test_members_are_like_the_given_addresses() -> None:
    assert acceptable(["http://a:1"], ANNOUNCED) == ["http://b:1"]
    assert acceptable(["https://a:1"], ANNOUNCED) == ["https://c:1", "https://d:1"]
    assert acceptable(["http://localhost:1"], ANNOUNCED) == ["http://127.0.0.1:1", "http://[::1]:1"]
    assert acceptable(["http://a:1", "https://a:2"], ANNOUNCED) == []


def test_number_of_members_is_limited() -> None:
    assert len(acceptable(["http://a:1"], [f"http://b:{port}" for port in range(1, 50)])) == MAX_MEMBERS
