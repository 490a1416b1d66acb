"""Adds the callback in ``training_probe`` to every Trainer, once the program has imported Transformers."""

import sys
from importlib.machinery import PathFinder


def add_probe(handler_class):
    from training_probe import Probe

    stock_init = handler_class.__init__

    def init(self, callbacks, *args, **kwargs):
        stock_init(self, [*callbacks, Probe], *args, **kwargs)

    handler_class.__init__ = init


class Finder:
    def find_spec(self, name, path=None, target=None):
        if name != "transformers.trainer_callback":
            return None
        spec = PathFinder.find_spec(name, path)
        stock_exec_module = spec.loader.exec_module

        def exec_module(module):
            stock_exec_module(module)
            add_probe(module.CallbackHandler)

        spec.loader.exec_module = exec_module
        return spec


sys.meta_path.insert(0, Finder())
