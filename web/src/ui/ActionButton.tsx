import { Button, type ButtonProps } from 'react-aria-components'

/**
 * A button that cannot always be pressed, such as during its own request. Unlike a disabled button, it keeps the keyboard
 * focus meanwhile. A form can also be submitted with Enter, so its handler must check the same condition.
 */
export function ActionButton({ isReady, onPress, ...props }: ButtonProps & { isReady: boolean }) {
  return <Button {...props} aria-disabled={!isReady} onPress={(event) => isReady && onPress?.(event)} />
}
