"""The scripted team does not let a broken test pass."""

import pytest
from support.team.scripted import scripted_team


def misspell():
    raise NameError("batchez")


def test_an_error_that_the_test_does_not_read_fails_it():
    with pytest.raises(AssertionError, match="did not expect .* NameError: batchez"), scripted_team() as team:
        team.run(misspell)
    with scripted_team() as team:
        assert team.run(misspell)[0].error == "NameError: batchez"
