"""A figure that a notebook can show. This module imports matplotlib, so import it only where a figure is made."""

import io

import matplotlib.figure


class Figure(matplotlib.figure.Figure):
    """A figure that draws itself for IPython, which otherwise shows figures only after pyplot has started."""

    def _repr_png_(self) -> bytes:
        picture = io.BytesIO()
        self.savefig(picture, format="png")
        return picture.getvalue()
