"""A sidecar names the readers of its values for as long as the directory may not list their copies."""

from kvferry.kvstore.order import loans
from kvferry.kvstore.order.loans import LOAN_SECONDS, Loans


def test_loan_lasts_through_a_slow_transfer_and_for_a_time_after_it():
    now = 0.0
    lent = Loans(lambda: now)
    with lent.lend("slow", [b"a"]):
        now += 10 * LOAN_SECONDS
        assert lent.find_borrowers([b"a", b"b"]) == {"slow"}
    now += LOAN_SECONDS
    with lent.lend("later", [b"a", b"b"]):
        pass
    assert lent.find_borrowers([b"a"]) == {"slow", "later"}
    assert lent.find_borrowers([b"b"]) == {"later"}
    assert lent.find_borrowers([b"c"]) == set()
    now += 2 * LOAN_SECONDS
    assert lent.find_borrowers([b"a"]) == set()


def test_borrower_whose_loans_do_not_fit_may_have_any_value(monkeypatch):
    monkeypatch.setattr(loans, "_MAX_HEADS", 2)
    lent = Loans(lambda: 0.0)
    for borrower, heads in (("first", [b"a"]), ("second", [b"b", b"c"])):
        with lent.lend(borrower, heads):
            pass
    assert lent.find_borrowers([b"other"]) == {"second"}
