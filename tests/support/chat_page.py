"""Uses the chat page of a model gateway in a browser."""

from tests.support.waiting import WAIT_S


class ChatPage:
    """The chat page, open in a tab.

    Attributes:
        last: The last question, answer or error on the page.
    """

    def __init__(self, page, url, model=None, timeout_s=WAIT_S):
        self.page = page
        self.pane = page.get_by_role("main")
        self.last = page.locator("article").last
        page.set_default_timeout(timeout_s * 1_000)
        page.goto(url)
        if model:
            page.get_by_label("Model").select_option(model)

    def enter_key(self, key):
        self.page.get_by_label("Key").fill(key)
        self.page.get_by_label("Key").press("Enter")

    def type(self, question):
        self.page.get_by_label("Message").fill(question)
        self.page.get_by_role("button", name="Send").click()

    def send(self, question):
        """Send a question; return the texts of the conversation that the gateway receives."""
        with self.page.expect_request("**/chat/completions") as sent:
            self.type(question)
        return [message["content"].strip() for message in sent.value.post_data_json["messages"]]

    def ask(self, question):
        """Like `send`, but also wait until the answer has ended or failed."""
        conversation = self.send(question)
        self.page.get_by_role("button", name="Send").wait_for()
        return conversation

    def wait_until(self, condition):
        """Wait until a JavaScript expression about the `pane` of the messages is true."""
        self.page.wait_for_function(f"pane => {condition}", arg=self.pane.element_handle())
