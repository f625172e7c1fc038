"""A time zone with summer time that needs no files of the system."""

from datetime import datetime, timedelta, tzinfo


class CentralEurope(tzinfo):
    """The hour from 02:00 repeats on 31 October 2027."""

    def utcoffset(self, at: datetime | None) -> timedelta:
        assert at is not None
        return timedelta(hours=2 if at.replace(tzinfo=None) < datetime(2027, 10, 31, 2 if at.fold else 3) else 1)

    def dst(self, at: datetime | None) -> timedelta:
        return self.utcoffset(at) - timedelta(hours=1)

    def tzname(self, at: datetime | None) -> str:
        return "Central Europe"


ZONE = CentralEurope()


def repeated_time(fold: int) -> datetime:
    """The first (0) or the second (1) time that it is 02:30. Such a time is never `==` to a time of another zone."""
    return datetime(2027, 10, 31, 2, 30, tzinfo=ZONE, fold=fold)
