"""The front ends, each of which makes a call through one of the product's interfaces.

Each class translates the replies for the model. It has a method for each of the model's operations
that its interface offers. A method returns the result, wrapped in `Versioned` if the reply has a
version, or raises `model.Error`.
"""

from tests.robustness.frontends.grpc_api import Grpc
from tests.robustness.frontends.http_api import Http
from tests.robustness.frontends.python_client import ClientState, Python, View
from tests.robustness.frontends.redis_api import Redis, ask_redis_py

__all__ = ["ClientState", "Grpc", "Http", "Python", "Redis", "View", "ask_redis_py"]
