"""huey: tasks, the schedule and results."""

import journal
from huey import RedisHuey
from huey.api import Result

huey = RedisHuey(url=journal.URL)
square = huey.task()(journal.execute)


def enqueue(number: int) -> Result:
    return square.schedule((number,), delay=journal.DELAY_S) if journal.is_delayed(number) else square(number)


if __name__ == "__main__":
    for number, result in journal.repeat(enqueue).items():
        assert result.get(blocking=True) == number * number
